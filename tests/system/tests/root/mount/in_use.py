"""Programs that have files open while something happens. Usage: in_use.py FUNCTION ARGUMENT...

Each prints "ready" at that point, and goes on after SIGUSR1.
"""

import contextlib
import fcntl
import os
import signal
import sys
import zipfile
from pathlib import Path

OLD = os.urandom(200_000)


def pause():
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    print("ready", flush=True)
    signal.sigwait([signal.SIGUSR1])


# A user gets one file in two mounts. It yields for the purge, and then checks what it has.


def writes_a_zip(here, there):
    member = os.urandom(20 << 20)
    with zipfile.ZipFile(here, "w") as archive:
        archive.writestr("one", member)
        yield
    assert zipfile.ZipFile(there).read("one") == member


def deleted(path):
    return path.parents[1] / ".eggs/dead" / path.parent.name / path.name


def reads(here, mode, meanwhile, expected=OLD, through=Path):
    with open(through(here), mode, buffering=0) as file:
        meanwhile(file)
        yield
        assert os.pread(file.fileno(), 1 << 20, 0) == expected
        assert os.fstat(file.fileno()).st_size == len(expected)
        # Blocks outlive a purge for a while, so the read proves little. A small file has come whole with its open.
        assert len(expected) < 4096 or deleted(here).stat().st_size == len(expected)


def reads_what_it_has_unlinked(here, _there):
    return reads(here, "rb", lambda _: here.unlink())


def reads_what_another_host_has_unlinked(here, there):
    return reads(here, "rb", lambda _: there.unlink())


def reads_what_another_host_has_replaced(here, there):
    return reads(here, "rb", lambda _: there.write_text("new"))


def reads_what_it_has_replaced(here, _there):
    new = here.with_suffix(".new")
    new.write_text("new")
    return reads(here, "rb", lambda _: new.rename(here))


def reads_a_small_file(here, there):
    there.write_text("small")
    return reads(here, "rb", lambda _: there.unlink(), b"small")


def reads_a_deleted_file(here, there):
    there.unlink()
    return reads(here, "rb", lambda _: None, through=deleted)


def changes_what_it_has_unlinked(here, _there):
    def change(file):
        file.write(b"new")
        os.fsync(file.fileno())
        here.unlink()
        file.write(b"er")

    return reads(here, "r+b", change, b"newer" + OLD[5:])


def follows(here, there):
    def grow(file):
        with open(there, "ab") as log:
            log.write(OLD)
        fcntl.flock(file, fcntl.LOCK_SH)
        there.unlink()

    return reads(here, "rb", grow, OLD + OLD)


def copies_from_a_part_that_is_removed(here, there):
    with open(here.with_suffix(".copy"), "wb") as copy:
        with open(here, "rb") as part:
            os.copy_file_range(part.fileno(), copy.fileno(), len(OLD))
        here.unlink()
        yield
    assert there.with_suffix(".copy").read_bytes() == OLD


USERS = [
    writes_a_zip,
    reads_what_it_has_unlinked,
    reads_what_another_host_has_unlinked,
    reads_what_another_host_has_replaced,
    reads_what_it_has_replaced,
    reads_a_small_file,
    reads_a_deleted_file,
    changes_what_it_has_unlinked,
    follows,
    copies_from_a_part_that_is_removed,
]


def users(one, other):
    running = {}
    for user in USERS:
        name = user.__name__
        Path(other, name).write_bytes(OLD)
        running[name] = user(Path(one, name), Path(other, name))
        next(running[name])
    pause()
    failed = {}
    for name, user in running.items():
        try:
            next(user, None)
        except Exception as error:
            failed[name] = error
    assert not failed, failed


def writers(prefix, originals):
    """Copies each original to the prefix and its name, in the way that this name says. A mount has two streams at a time."""
    files = []
    for name in "staged", "parked", "streamed", "extended":
        contents = Path(originals, name).read_bytes()
        file = open(prefix + name, "wb", buffering=0)
        file.write(contents.rstrip(b"\0"))
        if name == "parked":
            os.pwrite(file.fileno(), contents[:10], 0)
        file.truncate(len(contents))
        files.append(file)
    pause()
    for file in files:
        with contextlib.suppress(OSError):
            file.close()


def writer(path, original):
    with open(path, "wb", buffering=0) as file:
        file.write(Path(original).read_bytes())
        pause()


globals()[sys.argv[1]](*sys.argv[2:])
