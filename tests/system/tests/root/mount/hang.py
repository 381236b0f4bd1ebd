"""Stops the threads of a mount process that read the kernel's requests, and lets the others run. Ends when the process is killed."""

import ctypes
import os
import sys
from pathlib import Path

SEIZE, INTERRUPT, ALL_THREADS = 0x4206, 0x4207, 0x40000000

ptrace = ctypes.CDLL(None).ptrace
ptrace.argtypes = [ctypes.c_long] * 4
for task in Path("/proc", sys.argv[1], "task").iterdir():
    if (task / "comm").read_text().startswith("fuser-"):
        thread = int(task.name)
        assert ptrace(SEIZE, thread, 0, 0) == 0 and ptrace(INTERRUPT, thread, 0, 0) == 0
        os.waitpid(thread, ALL_THREADS)
print("stopped", flush=True)
os.waitpid(-1, ALL_THREADS)
