"""Who changes a file takes its setuid and setgid bits away, but for root: setid.py DIRECTORY"""

import os
import sys

OTHER = 54321
BITS = 0o6777


def opened(flags, change):
    def run(path):
        descriptor = os.open(path, os.O_WRONLY | flags)
        change(descriptor)
        os.close(descriptor)

    return run


CHANGES = {
    "write": opened(0, lambda file: os.write(file, b"x")),
    "ftruncate": opened(0, lambda file: os.ftruncate(file, 1)),
    "fallocate": opened(0, lambda file: os.posix_fallocate(file, 0, 9)),
    "empty": opened(os.O_TRUNC, lambda file: None),
    "truncate": lambda path: os.truncate(path, 1),
}


def check(what, path, expected):
    found = os.stat(path).st_mode & 0o7777
    if found != expected:
        sys.exit(f"{what}: {found:o} instead of {expected:o}")


os.umask(0)
# The directories above may be private.
os.chdir(sys.argv[1])
for name, change in CHANGES.items():
    for user, expected in [(0, BITS), (OTHER, 0o777)]:
        path = f"{name}-{user}"
        with open(path, "w") as file:
            file.write("long")
        os.chmod(path, BITS)
        os.seteuid(user)
        change(path)
        os.seteuid(0)
        check(f"{name} by {user}", path, expected)
os.chown("write-0", OTHER, -1)
check("chown", "write-0", 0o777)
