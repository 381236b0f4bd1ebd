"""Changes every other page of a file through a mapping that has outlived its descriptor, and ends: mapping.py FILE BYTE"""

import ctypes
import mmap
import os
import sys

SIZE = 1 << 20

# The module mmap would keep a descriptor of its own.
map_file = ctypes.CDLL(None).mmap
map_file.restype = ctypes.c_void_p
map_file.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long]

descriptor = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT, 0o644)
os.ftruncate(descriptor, SIZE)
address = map_file(None, SIZE, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED, descriptor, 0)
os.close(descriptor)
for offset in range(0, SIZE, 8192):
    ctypes.memset(address + offset, int(sys.argv[2]), 4096)
os._exit(0)
