"""Types into a script that runs `eggsctl lock` on a terminal."""
import os, pty, sys

SCRIPT = """"$0" lock /l -- sh -c 'read a; echo "one $a"; read a; echo "two $a"; read a'; echo "code $?"; read a; echo "back $a" """
pid, terminal = pty.fork()
if pid == 0:
    os.execv("/bin/sh", ["sh", "-c", SCRIPT, sys.argv[1]])
shown = b""
for typed, expected in [(b"a\n", b"one a"), (b"\x1a", b"^Z"), (b"b\n", b"two b"), (b"\x03", b"code 130"), (b"c\n", b"back c")]:
    os.write(terminal, typed)
    while expected not in shown:
        shown += os.read(terminal, 1024)
os.waitpid(pid, 0)
