"""acls.py SEED LOCAL MOUNTED OTHER: three users make the same random changes in two directories, and must get the same results.

LOCAL is on a disk, and OTHER is MOUNTED as another host sees it.
acls.py LOCAL COPY...: only compares trees.
"""

import contextlib
import os
import random
import stat
import subprocess
import sys

STEPS = 150
# The groups of each user. The first is the primary one.
USERS = {1001: [2001], 1002: [2002, 2001], 1003: [2003], 0: [0]}
ACLS = ["system.posix_acl_access", "system.posix_acl_default"]


@contextlib.contextmanager
def acting_as(user):
    os.setgroups(USERS[user][1:])
    os.setresgid(USERS[user][0], USERS[user][0], 0)
    os.setresuid(user, user, 0)
    try:
        yield
    finally:
        os.setresuid(0, 0, 0)
        os.setresgid(0, 0, 0)


def permissions(path):
    found = os.lstat(path)
    names = os.listxattr(path, follow_symlinks=False)
    acls = {name: os.getxattr(path, name).hex() for name in ACLS if name in names}
    rights = {}
    for user in USERS:
        with acting_as(user):
            rights[user] = [wanted for wanted in range(1, 8) if os.access(path, wanted)]
    return stat.filemode(found.st_mode), found.st_uid, found.st_gid, acls, rights


def compare(local, copy):
    assert permissions(local) == permissions(copy), (copy, permissions(local), permissions(copy))
    if os.path.isdir(local):
        assert sorted(os.listdir(local)) == sorted(os.listdir(copy)), copy
        for name in os.listdir(local):
            compare(f"{local}/{name}", f"{copy}/{name}")


def setfacl(path, *options):
    return subprocess.run(["setfacl", *options, path], stderr=subprocess.DEVNULL).returncode


def write(path, mode, flags, *options):
    with open(os.open(path, os.O_WRONLY | flags, mode), "wb", buffering=0) as file:
        file.write(b"x")
        return options and setfacl(path, *options)


def link_unnamed(path, mode):
    with open(os.open(os.path.dirname(path), os.O_WRONLY | os.O_TMPFILE, mode), "wb") as file:
        os.link(str(file.fileno()), path, src_dir_fd=DESCRIPTORS)


def symlink(path):
    os.symlink("nowhere", path)


def random_options():
    named = ["u:1001", "u:1002", "u:1003", "g:2001", "g:2003"]
    entries = ",".join(f"{who}:{random.randrange(8)}" for who in random.sample(named + ["g:", "m:", "o:"], 2))
    return random.choice([["-m", entries], ["-dm", entries]] * 3 + [["-x", random.choice(named)], ["-b"], ["-k"]])


def random_change(local, names, step):
    """A user, a name, and a function with its other arguments."""
    name = random.choice(names)
    found = os.stat(f"{local}/{name}")
    user = random.choice([*USERS] + [found.st_uid] * 4)
    mode = random.choice([0o777, 0o2775, 0o750, 0o700 | random.randrange(0o100), random.randrange(0o4000)])
    if stat.S_ISDIR(found.st_mode) and random.random() < 0.6:
        file = [write, mode & 0o777, os.O_CREAT | random.choice([0, os.O_EXCL])]
        others = [[os.mkfifo, mode], [os.mknod, mode], [link_unnamed, mode & 0o777], [symlink]]
        return user, f"{name}/{step}", *random.choice([[os.mkdir, mode]] * 5 + [file, file + random_options()] + others)
    changes = [[setfacl, *random_options()]] * 4 + [[os.chmod, mode]] * 2
    # Kernels differ in when these two clear the setgid bit of a file.
    if stat.S_ISDIR(found.st_mode) or not found.st_mode & stat.S_ISGID:
        changes.append([os.chown, -1, random.choice([2001, 2002, 2003])])
        if stat.S_ISREG(found.st_mode):
            changes += [[write, 0, os.O_TRUNC], [write, 0, os.O_APPEND, *random_options()]]
    return user, name, *random.choice(changes)


def change_both(tops, user, name, change, *arguments):
    outcomes = []
    for top in tops:
        path = f"{top}/{name}"
        try:
            with acting_as(user):
                result = change(path, *arguments)
        except OSError as error:
            result = error.strerror
        outcomes.append((result, os.path.lexists(path) and permissions(path)))
    assert outcomes[0] == outcomes[1], (user, name, change.__name__, arguments, outcomes)


def change_randomly(seed, local, mounted, other):
    random.seed(seed)
    tops = [local, mounted]
    change_both(tops, 0, ".", os.chmod, 0o777)
    names = []
    # Whatever the seed, each user has a default ACL, and sets an ACL on a setgid directory of a group that only some are in.
    for user in USERS:
        names.append(f"of-{user}")
        for change in [os.mkdir], [os.chown, user, 2001], [os.chmod, 0o2777]:
            change_both(tops, 0, names[-1], *change)
        change_both(tops, user, names[-1], setfacl, "-m", "u:1003:7,d:u:1002:5")
    for step in range(STEPS):
        os.umask(random.choice([0, 0o022, 0o077]))
        user, name, *change = random_change(local, names, step)
        change_both(tops, user, name, *change)
        if name not in names and os.path.exists(f"{local}/{name}"):
            names.append(name)
    # With --durable fsync, other hosts may see old attributes until then.
    directory = os.open(mounted, os.O_RDONLY)
    os.fsync(directory)
    os.close(directory)
    compare(local, other)


DESCRIPTORS = os.open("/proc/self/fd", os.O_RDONLY)
if sys.argv[1].isdigit():
    change_randomly(*sys.argv[1:])
else:
    for copy in sys.argv[2:]:
        compare(sys.argv[1], copy)
