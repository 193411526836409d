"""Makes forks of a large process cheap: most of their time goes into copying and freeing page tables."""

import ctypes
import re

MADV_COLLAPSE = 25  # Linux 6.1 has it. Older kernels refuse the call, and forks are then only slower.
HUGE_PAGE = 2 << 20
HEAP = re.compile(r"^(\w+)-(\w+) rw-p \S+ 00:00 0 +(?:\[heap\])?\n(?:.*\n)*?Rss: +(\d+)", re.MULTILINE)


def collapse():
    """Moves the heap into huge pages, except for mappings that are mostly unused."""
    madvise = ctypes.CDLL(None).madvise
    madvise.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int
    with open("/proc/self/smaps") as file:
        mappings = HEAP.findall(file.read())
    for begin, end, resident_kib in mappings:
        size = int(end, 16) - int(begin, 16)
        if HUGE_PAGE <= size < 2 * 1024 * int(resident_kib):
            madvise(int(begin, 16), size, MADV_COLLAPSE)
