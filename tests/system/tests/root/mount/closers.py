"""What is left of a file by how its writer ends: closers.py DIRECTORY SAME-DIRECTORY-IN-ANOTHER-MOUNT [--whole-files]

Each case writes a file that is new, and one that has old contents. Whatever was closed must be there for the other mount at once.
What a killed writer wrote is there too, unless it replaced old contents, or the mount keeps whole files."""

import mmap
import os
import resource
import signal
import socket
import subprocess
import sys
import threading
import time

HERE, THERE, *OPTIONS = sys.argv[1:]
OLD = b"old contents\n"
NEW = b"0123456789abcdef" * 1000
# Files of this length are sent to the cluster while they are written.
LONG = NEW * 1100
PATIENCE_SECONDS = 3


def begin(path, flags=os.O_TRUNC, contents=NEW):
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | flags, 0o644)
    left = memoryview(contents)
    while left:
        left = left[os.write(descriptor, left) :]
    return descriptor


def closes(path):
    os.close(begin(path))


def closes_long(path):
    os.close(begin(path, contents=LONG))


def exits(path):
    begin(path)
    os._exit(3)


def another_thread_closes(path):
    thread = threading.Thread(target=os.close, args=(begin(path),))
    thread.start()
    thread.join()


def child_inherits(path):
    descriptor = begin(path, contents=NEW[:5000])
    child = os.fork()
    if child == 0:
        os._exit(0)
    os.waitpid(child, 0)
    os.write(descriptor, NEW[5000:])
    os.close(descriptor)


def runs_a_program(path):
    descriptor = begin(path, contents=NEW[:5000])
    subprocess.run(["true"], check=True)
    os.write(descriptor, NEW[5000:])
    os.close(descriptor)


def maps(path):
    descriptor = begin(path, contents=b"x" * len(NEW))
    memory = mmap.mmap(descriptor, len(NEW))
    os.close(descriptor)
    memory[:] = NEW
    memory.close()


def sends(path):
    sender, receiver = socket.socketpair()
    descriptor = begin(path)
    socket.send_fds(sender, [b"x"], [descriptor])
    os.close(descriptor)
    sender.close()
    receiver.close()


def shell(script):
    return lambda path: subprocess.run(["sh", "-c", script, "sh", path], check=False)


def serves(environment):
    """A server whose parent has opened its output, and closes that before the server says something. Its first descriptor of the file closes
    in exec, as with Rust, Go and Node."""

    def run(path):
        says = "sleep 0.3; echo hi; kill -TERM $$; sleep 9"
        with open(path, "wb") as output:
            server = subprocess.Popen(["sh", "-c", says], stdout=output, close_fds=False, env=os.environ | environment)
        server.wait()

    return run


def dies(by, contents=NEW):
    def run(path):
        begin(path, contents=contents)
        os.kill(os.getpid(), by)
        time.sleep(PATIENCE_SECONDS)

    return run


def closes_and_dies(path):
    os.close(begin(path, contents=b""))
    os.kill(os.getpid(), signal.SIGKILL)


def becomes_a_server(path):
    os.dup2(begin(path, contents=b""), 1)
    os.execvp("sh", ["sh", "-c", "echo hi; kill -TERM $$; sleep 9"])


def has_many_open(path):
    """Half of the contents are there when a child closes its own descriptor of the file."""
    others = [os.open("/dev/null", os.O_RDONLY) for _ in range(200)]
    begin(path, contents=NEW[:5000])
    subprocess.run(["true"], check=True, close_fds=False)
    os.kill(os.getpid(), signal.SIGKILL)
    return others


def dies_with_threads(path):
    descriptor = begin(path)
    for _ in range(3):
        threading.Thread(target=lambda: [os.pwrite(descriptor, NEW[:1], 0) for _ in range(10**6)], daemon=True).start()
    time.sleep(0.1)
    os.kill(os.getpid(), signal.SIGKILL)


def dies_appending(path):
    begin(path, flags=os.O_APPEND)
    os.kill(os.getpid(), signal.SIGKILL)


def dies_changing(path):
    begin(path, flags=0)
    os.kill(os.getpid(), signal.SIGKILL)


def dies_after_fsync(path):
    descriptor = begin(path, contents=NEW[:5000])
    os.fsync(descriptor)
    os.write(descriptor, NEW[5000:])
    os.kill(os.getpid(), signal.SIGKILL)


class Output(bytes):
    """What a new file has. A file with old contents keeps those."""


class Unfinished(Output):
    """The same, but a mount that keeps whole files has no new file."""


# What the file has afterwards.
CLOSED = {
    "closes": (closes, NEW),
    "closes-long": (closes_long, LONG),
    "exits": (exits, NEW),
    "thread": (another_thread_closes, NEW),
    "child": (child_inherits, NEW),
    "exec": (runs_a_program, NEW),
    "mmap": (maps, NEW),
    "socket": (sends, NEW),
    "redirected": (shell('echo hi > "$1"'), b"hi\n"),
    "several": (shell('(echo a; echo b; /bin/echo c) > "$1"'), b"a\nb\nc\n"),
    "kept-open": (shell('exec 3> "$1"; echo a >&3; /bin/echo b >&3; exec 3>&-'), b"a\nb\n"),
    "dd": (shell('printf hi | dd of="$1" status=none'), b"hi"),
}
# What is told of a close is found out while the program goes on, so it may be gone by then.
CLOSED |= {f"close-kill-{n}": (closes_and_dies, b"") for n in range(10)}
# A killed program does not wait long until what it has left is published, and not at all until it is put away.
KILLED = {
    "output-term": (shell("exec sh -c 'echo hi; kill -TERM $$; sleep 9' > \"$1\""), Output(b"hi\n")),
    "server-term": (serves({}), b"hi\n"),
    # A process in exec has only its arguments and environment.
    "server-term-environment": (serves({"LONG": "x" * 20000}), b"hi\n"),
    "output-kill": (shell("exec sh -c 'echo hi; kill -KILL $$; sleep 9' > \"$1\""), Unfinished(b"hi\n")),
    "kill": (dies(signal.SIGKILL), Unfinished(NEW)),
    "kill-long": (dies(signal.SIGKILL, LONG), Unfinished(LONG)),
    "term": (dies(signal.SIGTERM), Unfinished(NEW)),
    "int": (dies(signal.SIGINT), Unfinished(NEW)),
    "segv": (dies(signal.SIGSEGV), Unfinished(NEW)),
    "threads-kill": (dies_with_threads, Unfinished(NEW)),
    "append-kill": (dies_appending, "appended"),
    "exec-term": (becomes_a_server, Output(b"hi\n")),
    "many-open-kill": (has_many_open, Unfinished(NEW[:5000])),
}
if not OPTIONS:
    KILLED |= {"change-kill": (dies_changing, NEW), "fsync-kill": (dies_after_fsync, NEW)}
KILLED |= {f"unwritten-kill-{n}": (dies(signal.SIGKILL, b""), Unfinished()) for n in range(10)}
KILLED |= {f"unwritten-output-kill-{n}": (shell("exec sh -c 'kill -KILL $$' > \"$1\""), Unfinished()) for n in range(10)}


def read(path):
    try:
        with open(path, "rb") as file:
            return file.read()
    except FileNotFoundError:
        return None


def shown(contents):
    return "no file" if contents is None else f"{len(contents)} bytes beginning with {contents[:20]}"


def check(name, expected, patience):
    until = time.monotonic() + patience
    while (found := read(os.path.join(THERE, name))) != expected:
        if time.monotonic() >= until:
            return [f"{name}: {shown(found)} instead of {shown(expected)}"]
        time.sleep(0.05)
    return []


def main():
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    expectations, wrong = {}, []
    for case, (run, after) in (CLOSED | KILLED).items():
        for before in [None, OLD]:
            name = f"{case}-{'new' if before is None else 'old'}"
            path = os.path.join(HERE, name)
            if before is not None:
                os.close(begin(path, contents=before))
            child = os.fork()
            if child == 0:
                signal.signal(signal.SIGINT, signal.SIG_DFL)
                run(path)
                os._exit(0)
            os.waitpid(child, 0)
            expected = (before or b"") + NEW if after == "appended" else after
            if (isinstance(after, Output) and before) or (isinstance(after, Unfinished) and OPTIONS):
                expected = before
            wrong += check(name, expected, 0 if case in CLOSED else PATIENCE_SECONDS)
            expectations[name] = expected
    time.sleep(1)
    for name, expected in expectations.items():
        wrong += check(name, expected, 0)
    print("\n".join(wrong))
    sys.exit(len(wrong) > 0)


main()
