"""A profiling library that makes any MPI grant a lower thread level, and aborts on a call that this level forbids."""

import re
from pathlib import Path

from support.launch import check_command

ROOT = Path(__file__).parents[2]
WORKER = ROOT / "tests/workers/mpi_levels.py"
LEVELS = ("single", "funneled", "serialized", "multiple")  # Both ABIs number them in this order.
_ON_ANY_THREAD = {"MPI_Init_thread", "MPI_Initialized", "MPI_Finalized", "MPI_Query_thread", "MPI_Is_thread_main"}
# Every argument is an integer or a pointer, so one signature serves all functions of both ABIs.
_SOURCE = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>

int level;
static _Atomic int threads_inside;
static _Thread_local int is_main, depth;

int MPI_Init_thread(void* argc, void* argv, int wanted, int* granted) {
  int (*call)(void*, void*, int, int*) = dlsym(RTLD_DEFAULT, "PMPI_Init_thread");
  is_main = 1;
  return call(argc, argv, level, granted);
}

#define WORDS long a, long b, long c, long d, long e, long f, long g, long h, long i, long j
#define WRAP(name) \
  int name(WORDS) { \
    int (*call)(WORDS) = dlsym(RTLD_DEFAULT, "P" #name); \
    const int overlaps = depth++ == 0 && threads_inside++ > 0; \
    if ((level < 2 && !is_main) || (level < 3 && overlaps)) fputs(#name " on a wrong thread\n", stderr), abort(); \
    const int code = call(a, b, c, d, e, f, g, h, i, j); \
    if (--depth == 0) --threads_inside; \
    return code; \
  }
"""


def build_profiler(folder: Path) -> str:
    """Returns the library's file. It wraps every function that pycoll calls."""
    sources = [ROOT / "csrc/bind/mpi_module.cc", *(ROOT / "csrc/transport/mpi").iterdir()]
    names = {name for source in sources for name in re.findall(r"\b(MPI_[A-Z][a-z_]+)\(", source.read_text())}
    code = _SOURCE + "".join(f"WRAP({name})\n" for name in sorted(names - _ON_ANY_THREAD))
    check_command(["cc", "-shared", "-fPIC", "-o", folder / "levels.so", "-xc", "-", "-ldl"], input=code)
    return str(folder / "levels.so")
