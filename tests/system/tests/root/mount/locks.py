"""Programs that lock. Usage: locks.py FUNCTION DIRECTORY..., with the same directory in each mount."""

import ctypes
import errno
import fcntl
import mmap
import os
import signal
import sqlite3
import struct
import subprocess
import sys
import tempfile
import time
import traceback
from fcntl import F_GETLK, F_OFD_SETLK, F_RDLCK, F_SETLK, F_SETLKW, F_UNLCK, F_WRLCK, LOCK_EX, LOCK_NB, LOCK_SH, LOCK_UN

ADDITIONS = int(os.environ.get("EGGS_TEST_ROUNDS", 5))


def start(function, *arguments):
    child = os.fork()
    if child == 0:
        try:
            function(*arguments)
            os._exit(0)
        except BaseException:
            traceback.print_exc()
            os._exit(1)
    return child


def join(*children):
    assert [os.waitpid(child, 0)[1] for child in children] == [0] * len(children)


def fails(number, function, *arguments):
    try:
        function(*arguments)
    except OSError as error:
        assert error.errno == number, error
    else:
        raise AssertionError(f"no {errno.errorcode[number]}")


def create(path, flags=0):
    return os.open(path, os.O_RDWR | os.O_CREAT | flags)


def save(path, text):
    with open(path, "w") as file:
        file.write(text)


def lock(fd, command, kind, first=0, length=0):
    kind, _, first, length, _ = struct.unpack("hhqqi4x", fcntl.fcntl(fd, command, struct.pack("hhqqi4x", kind, 0, first, length, 0)))
    return kind, first, length


def rules(one, other):
    a, b = create(f"{one}/f"), create(f"{other}/f")
    lock(a, F_SETLK, F_WRLCK, 10, 10)
    assert lock(b, F_GETLK, F_RDLCK) == (F_WRLCK, 10, 10)
    fails(errno.EAGAIN, lock, b, F_SETLK, F_RDLCK, 19, 5)
    lock(b, F_SETLK, F_WRLCK, 20, 0)
    # A range that a mount only keeps is in nobody's way.
    lock(a, F_SETLK, F_UNLCK, 12, 2)
    assert lock(b, F_GETLK, F_WRLCK, 12, 2)[0] == F_UNLCK
    lock(a, F_SETLK, F_RDLCK, 14, 6)
    lock(b, F_SETLK, F_RDLCK, 12, 8)
    # Any close ends the locks of a process, but not those of an open file.
    os.close(os.open(f"{one}/f", os.O_RDONLY))
    lock(b, F_OFD_SETLK, F_WRLCK, 0, 12)
    os.close(os.dup(b))
    fails(errno.EAGAIN, lock, a, F_SETLK, F_WRLCK, 0, 2)
    os.close(b)
    lock(a, F_SETLKW, F_WRLCK)

    b = create(f"{other}/f")
    fcntl.flock(a, LOCK_SH)
    fcntl.flock(b, LOCK_SH | LOCK_NB)
    fails(errno.EAGAIN, fcntl.flock, b, LOCK_EX | LOCK_NB)

    # A lock stays with its file through saves and renames.
    save(f"{one}/g", "first")
    held = os.open(f"{one}/g", os.O_RDONLY)
    fcntl.flock(held, LOCK_EX)
    save(f"{other}/g", "second")
    os.mkdir(f"{other}/d")
    os.rename(f"{other}/g", f"{other}/d/g")
    for host in one, other:
        fails(errno.EAGAIN, fcntl.flock, create(f"{host}/d/g"), LOCK_EX | LOCK_NB)


def directories(one, other):
    """The mounts believe names for an hour."""
    for name in "stays", "stays/early", "stays/late", "removed":
        os.mkdir(f"{one}/{name}")
    for name in "early", "late":
        save(f"{one}/stays/{name}/version", "old")
    writer, reader = create(f"{one}/lock"), create(f"{other}/lock")
    for name in "stays/early/version", "stays/late/version", "removed", ".eggs/at":
        os.stat(f"{other}/{name}")
    eggs = os.open(f"{other}/.eggs", os.O_RDONLY)
    os.chdir(f"{other}/stays")

    # The second directory is replaced only after it has survived a grant.
    for name, mode in ("early", 0o700), ("late", 0o750):
        fcntl.flock(writer, LOCK_EX)
        os.rename(f"{one}/stays/{name}", f"{one}/{name}.old")
        os.mkdir(f"{one}/stays/{name}")
        save(f"{one}/stays/{name}/version", "newer")
        os.chmod(f"{one}/stays", mode)
        if name == "early":
            os.rmdir(f"{one}/removed")
        fcntl.flock(writer, LOCK_UN)

        fcntl.flock(reader, LOCK_EX)
        # These come first, because a lookup would give a forgotten directory its path again.
        assert os.getcwd() == f"{other}/stays"
        assert os.readlink(f"/proc/self/fd/{eggs}") == f"{other}/.eggs"
        assert os.stat(f"{other}/stays/{name}/version").st_size == 5
        assert os.stat(f"{other}/stays").st_mode & 0o777 == mode
        assert not os.path.exists(f"{other}/removed")
        fcntl.flock(reader, LOCK_UN)


def bind_mounts(one, other):
    """A file that is a mountpoint stays one, even if another host has saved the file that it covers."""
    names = "untouched", "saved"
    for name in *names, "cover":
        save(f"{one}/{name}", name)
    writer, reader = create(f"{one}/bind.lock"), create(f"{other}/bind.lock")
    try:
        for name in names:
            subprocess.run(["mount", "--bind", f"{other}/cover", f"{other}/{name}"], check=True)
        for text in "second", "third":
            fcntl.flock(writer, LOCK_EX)
            save(f"{one}/saved", text)
            fcntl.flock(writer, LOCK_UN)
            fcntl.flock(reader, LOCK_EX)
            assert all(os.path.samefile(f"{other}/{name}", f"{other}/cover") for name in names)
            fcntl.flock(reader, LOCK_UN)
    finally:
        for name in names:
            subprocess.run(["umount", "--quiet", f"{other}/{name}"])


def freshness(one, other):
    """The mounts believe names for an hour."""
    for name in "f", "gone", "grows", "data":
        save(f"{one}/{name}", "old")
        assert os.stat(f"{other}/{name}").st_size == 3
    writer, reader = create(f"{one}/f"), os.open(f"{other}/f", os.O_RDONLY)
    assert os.pread(reader, 99, 0) == b"old" and not os.path.exists(f"{other}/new")
    fcntl.flock(writer, LOCK_EX)
    os.pwrite(writer, b"neither synced nor closed", 0)
    os.unlink(f"{one}/gone")
    save(f"{one}/grows", "longer")
    save(f"{one}/new", "")
    fcntl.flock(writer, LOCK_UN)
    fcntl.flock(reader, LOCK_SH | LOCK_NB)
    assert os.pread(reader, 99, 0) == b"neither synced nor closed"
    assert not os.path.exists(f"{other}/gone") and os.path.exists(f"{other}/new")
    assert os.stat(f"{other}/grows").st_size == 6

    # A writer of the reader's own host, which has opened a later version.
    fcntl.flock(reader, LOCK_UN)
    save(f"{one}/f", "later")
    second = create(f"{other}/f")
    fcntl.flock(second, LOCK_EX)
    os.pwrite(second, b"L", 0)
    fcntl.flock(second, LOCK_UN)
    fcntl.flock(reader, LOCK_SH)
    assert os.pread(reader, 99, 0) == b"Later"

    # A lock file covers the file that it is named after. The next holder sees that it was removed.
    (a, written), (b, read) = [(create(f"{host}/data.lock"), create(f"{host}/data")) for host in (one, other)]
    fcntl.flock(a, LOCK_EX)
    os.pwrite(written, b"new", 0)
    os.unlink(f"{one}/data.lock")
    fcntl.flock(a, LOCK_UN)
    fcntl.flock(b, LOCK_EX)
    assert os.pread(read, 99, 0) == b"new"
    assert os.fstat(b).st_nlink == 0

    # That holds for a reader whose host has already seen the newer version, too.
    save(f"{one}/x", "old")
    read = os.open(f"{other}/x", os.O_RDONLY)
    save(f"{one}/x", "new")
    assert open(f"{other}/x").read() == "new"
    fcntl.flock(create(f"{other}/x.lock"), LOCK_SH)
    assert os.pread(read, 99, 0) == b"new"

    # A range that goes back does not publish a writer that began after the unlock (MT-1).
    save(f"{one}/y", "whole")
    a, b = create(f"{one}/y.lock"), create(f"{other}/y.lock")
    fcntl.flock(a, LOCK_EX)
    fcntl.flock(a, LOCK_UN)
    create(f"{one}/y", os.O_TRUNC)
    fcntl.flock(b, LOCK_EX)
    assert open(f"{other}/y").read() == "whole"


def count_in_place(host):
    fd = create(f"{host}/in-place")
    for _ in range(ADDITIONS):
        lock(fd, F_SETLKW, F_WRLCK)
        os.pwrite(fd, b"%d" % (int(os.pread(fd, 99, 0) or 0) + 1), 0)
        lock(fd, F_SETLK, F_UNLCK)
        time.sleep(0.01)


def count_by_polling(host):
    """As versions of the package filelock do that empty and remove their lock file."""
    done = 0
    while done < ADDITIONS:
        fd = create(f"{host}/polled.lock", os.O_TRUNC)
        try:
            fcntl.flock(fd, LOCK_EX | LOCK_NB)
            if os.fstat(fd).st_nlink > 0:
                save(f"{host}/polled", str(int(open(f"{host}/polled").read()) + 1))
                os.unlink(f"{host}/polled.lock")
                done += 1
        except BlockingIOError:
            time.sleep(0.02 * os.urandom(1)[0] / 255)
        os.close(fd)


def count_in_shell(host):
    os.chdir(host)
    for _ in range(ADDITIONS):
        assert os.system("flock lockfile sh -c 'n=$(cat counter) && echo $((n + 1)) > counter'") == 0


def counters(*hosts):
    # Several programs of one host look the polled name up at once, so that answers overtake each other.
    for name, count, each in ("counter", count_in_shell, 2), ("in-place", count_in_place, 2), ("polled", count_by_polling, 4):
        save(f"{hosts[0]}/{name}", "0")
        join(*[start(count, host) for host in hosts * each])
        total = int(open(f"{hosts[0]}/{name}").read())
        assert total == each * len(hosts) * ADDITIONS, (name, total)


def hold(host):
    """Writes under a lock. After SIGUSR1 the lock must be lost."""
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    fd = create(f"{host}/f")
    fcntl.flock(fd, LOCK_EX)
    os.pwrite(fd, b"held", 0)
    print("locked", flush=True)
    signal.sigwait([signal.SIGUSR1])
    try:
        os.pwrite(fd, b"late", 0)
        os.fsync(fd)
    except OSError:
        return
    raise AssertionError("stored without the lock")


def connect(host, timeout=60):
    return sqlite3.connect(f"{host}/db", timeout=timeout, isolation_level=None)


def commit(host):
    """Prints the mark of each row that it has committed, until SIGTERM."""
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    while not signal.sigpending():
        try:
            db = connect(host)
            db.execute("create table if not exists t (n integer primary key, mark, filler)")
            while not signal.sigpending():
                mark, began = os.urandom(8).hex(), time.monotonic()
                db.execute("insert into t values (null, ?, randomblob(1500))", [mark])
                print("committed", mark, flush=True)
                # SQLite polls for locks, so the other writer needs a gap.
                time.sleep(min(time.monotonic() - began, 2) * os.urandom(1)[0] / 128)
        except sqlite3.OperationalError as error:
            print(error, flush=True)
            db = None
            time.sleep(0.1)


def marks(host):
    db = connect(host)
    assert db.execute("pragma integrity_check").fetchall() == [("ok",)]
    print(*[mark for mark, in db.execute("select mark from t")])


def insert(host, times):
    pause = 0.2
    while times > 0:
        db = connect(host, 0)
        try:
            db.execute("pragma synchronous = off")
            db.execute("insert into t values (randomblob(1500))")
            times -= 1
        except sqlite3.OperationalError as error:
            assert "lock" in str(error), error
            pause *= 1.5
        db.close()
        time.sleep(pause * os.urandom(1)[0] / 255)


def wal(one, other):
    a, b = connect(one), connect(other, 0)
    assert a.execute("pragma journal_mode = wal").fetchall() == [("wal",)]
    a.executescript("pragma synchronous = off; create table t (n); insert into t values (1)")
    beside = f"import sqlite3; sqlite3.connect('{one}/db').executescript('insert into t values (2)')"
    assert os.spawnv(os.P_WAIT, sys.executable, [sys.executable, "-c", beside]) == 0
    try:
        b.execute("insert into t values (0)")
        raise AssertionError("two hosts share a WAL")
    except sqlite3.OperationalError as error:
        assert "lock" in str(error), error
    a.execute("insert into t values (3)")
    a.close()
    assert b.execute("select n from t").fetchall() == [(1,), (2,), (3,)]
    b.close()
    join(*[start(insert, host, 2) for host in (one, one, other, other)])
    assert connect(one).execute("select count(*), integrity_check from t, pragma_integrity_check").fetchall() == [(11, "ok")]


# More than any file of `ways_to_read` has, and less than a pipe takes.
PLENTY = 60_000
LIBC = ctypes.CDLL(None, use_errno=True)


def by_read(fd, _directory, _size):
    return os.read(fd, PLENTY)


def by_copy_file_range(fd, directory, _size):
    with tempfile.TemporaryFile(dir=directory) as copy:
        return os.pread(copy.fileno(), os.copy_file_range(fd, copy.fileno(), PLENTY), 0)


def by_sendfile(fd, _directory, _size):
    copy = os.memfd_create("copy")
    return os.pread(copy, os.sendfile(copy, fd, 0, PLENTY), 0)


def by_splice(fd, _directory, _size):
    out, into = os.pipe()
    return os.read(out, os.splice(fd, into, PLENTY))


def by_mapping(fd, _directory, size):
    # Python's own mmap calls fstat first. A write from beyond the file's end is short, where a load would be killed.
    LIBC.mmap.restype = ctypes.c_void_p
    address = LIBC.mmap(None, ctypes.c_size_t(size), mmap.PROT_READ, mmap.MAP_SHARED, fd, ctypes.c_long(0))
    copy = os.memfd_create("copy")
    return os.pread(copy, os.write(copy, (ctypes.c_char * size).from_address(address)), 0)


def by_seek_to_the_end(fd, _directory, _size):
    size = os.lseek(fd, 0, os.SEEK_END)
    return os.pread(fd, size, 0).ljust(size)


def ways_to_read(one, other):
    old = "o" * 10_000
    changes = {"appended": ("a", "n" * 10_000), "longer": ("w", "n" * 20_000), "shorter": ("w", "n" * 5_000)}
    wrong = []
    for way in by_read, by_copy_file_range, by_sendfile, by_splice, by_mapping, by_seek_to_the_end:
        for change, (mode, new) in changes.items():
            for flags in os.O_RDONLY, os.O_RDWR:
                name = f"{way.__name__}-{change}-{flags}"
                save(f"{other}/{name}", old)
                fd = os.open(f"{one}/{name}", flags)
                os.pread(fd, PLENTY, 0)
                with open(f"{other}/{name}", mode) as file:
                    file.write(new)
                expected = (old + new if mode == "a" else new).encode()
                fcntl.flock(fd, LOCK_EX)
                found = way(fd, one, len(expected))
                if found != expected:
                    wrong.append((name, len(found)))
                os.close(fd)
    assert not wrong, wrong
    shortened_files(one, other)


def shortened_files(one, other):
    """The kernel learns the new size from a short read. It reads the larger files with several requests at once."""
    for attempt, (old, new) in enumerate([(10_000, 5_000)] * 200 + [(600_000, 50_000)] * 10):
        name = f"shortened-{attempt}"
        save(f"{other}/{name}", "o" * old)
        fd = os.open(f"{one}/{name}", os.O_RDONLY)
        save(f"{other}/{name}", "n" * new)
        fcntl.flock(fd, LOCK_EX)
        assert cached_pages(fd, new - 1) in (0, None), "read-ahead would skip the last page"
        found = by_sendfile(fd, one, new)
        assert found == b"n" * new, (attempt, len(found))
        os.close(fd)


def cached_pages(fd, offset):
    """Counts the cached pages from an offset on, including unread ones. Returns None before Linux 6.5."""
    cachestat = 451
    counts = (ctypes.c_uint64 * 5)()
    if LIBC.syscall(cachestat, fd, (ctypes.c_uint64 * 2)(offset, 0), counts, 0) != 0:
        assert ctypes.get_errno() == errno.ENOSYS, ctypes.get_errno()
        return None
    return counts[0]


def signals(one):
    files = [create(f"{one}/{number}") for number in range(20)]
    signal.signal(signal.SIGALRM, lambda *_: None)
    signal.setitimer(signal.ITIMER_REAL, 0.0005, 0.0005)
    # Python's own flock tries again after EINTR.
    results = [LIBC.flock(fd, LOCK_EX | flags) for fd, flags in zip(files, [0, LOCK_NB] * 10)]
    signal.setitimer(signal.ITIMER_REAL, 0)
    assert not any(results), (results, ctypes.get_errno())


def killed_while_trying(one):
    fd = os.open(f"{one}/0", os.O_RDONLY)
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    print("ready", flush=True)
    signal.sigwait([signal.SIGUSR1])
    signal.alarm(1)
    lock(fd, F_SETLK, F_RDLCK)


globals()[sys.argv[1]](*sys.argv[2:])
