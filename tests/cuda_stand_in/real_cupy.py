"""The real CuPy on the devices of the stand-in.

    run_ranks(script, 2, env=cuda_stand_in.environment({"cupy": 1}))

CuPy links NVIDIA's runtime statically, so no library can take its place. Its module keeps the symbols, though: once it
is loaded, each function that the stand-in has begins with a jump there. The others find no driver.
"""

import ctypes
import mmap
import platform
import re
import struct
import subprocess
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from typing import Any

from . import runtime
from . import why_not as why_no_stand_in

# No other test is to find CuPy by chance: pycoll behaves differently where it can be imported.
FOLDER = Path(sys.prefix) / "cupy"
RUNTIME = "cupy_backends.cuda.api.runtime"
QUERIES = ("cudaEventQuery", "cudaStreamQuery")

_callbacks: list[Any] = []  # CuPy's code jumps to them for as long as the process lives.


def why_not() -> str:
    """Why CuPy cannot run on the stand-in; empty if it can."""
    if platform.machine() != "x86_64":
        return "CuPy is redirected to the stand-in on x86-64 only"
    return why_no_stand_in() or ("" if (FOLDER / "cupy").exists() else "no CuPy: `make cupy` installs it")


def install() -> None:
    """`import cupy` gives the real one from now on, with the stand-in as its runtime."""
    if why_not():
        raise RuntimeError(why_not())
    if "cupy" in sys.modules:
        raise RuntimeError("cupy is imported already")
    sys.path.insert(0, str(FOLDER))
    sys.meta_path.insert(0, _Finder)


class _Finder:
    """Redirects CuPy's runtime before its module is initialized."""

    @classmethod
    def find_spec(cls, name: str, path: Sequence[str] | None = None, target: object = None) -> ModuleSpec | None:
        if name != RUNTIME:
            return None
        sys.meta_path.remove(cls)
        spec = PathFinder.find_spec(name, path)
        if spec and spec.origin:
            _redirect(spec.origin)
        return spec


def _redirect(file: str) -> None:
    listed = subprocess.run(["nm", "--no-sort", file], capture_output=True, text=True, check=True, timeout=60).stdout
    offsets = {name: int(at, 16) for at, name in re.findall(r"^(\w+) [tT] (cuda[A-Z]\w+|PyInit_\w+)$", listed, re.M)}
    if "cudaMalloc" not in offsets:
        raise RuntimeError(f"{file} has no symbols of a CUDA runtime, wanted the CuPy of requirements/cupy.txt")
    base = _address(ctypes.CDLL(file).PyInit_runtime) - offsets.pop("PyInit_runtime")
    for name, offset in offsets.items():
        if function := getattr(runtime.library(), name, None):
            _write_jump(base + offset, _address(_clearing_errors(function) if name in QUERIES else function))


def _clearing_errors(query: Any) -> Any:
    """CuPy leaves "not ready" as the last error. On a GPU that stays in its own runtime, where pycoll never sees it."""

    def ask(handle: int | None) -> int:
        state = query(ctypes.c_void_p(handle))
        runtime.library().cudaGetLastError()
        return int(state)

    _callbacks.append(ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p)(ask))
    return _callbacks[-1]


def _address(function: Any) -> int:
    return ctypes.cast(function, ctypes.c_void_p).value or 0


def _write_jump(at: int, to: int) -> None:
    code = b"\x49\xbb" + struct.pack("<Q", to) + b"\x41\xff\xe3"  # movabs r11, to; jmp r11
    _protect(at, len(code), mmap.PROT_READ | mmap.PROT_WRITE)
    ctypes.memmove(at, code, len(code))
    _protect(at, len(code), mmap.PROT_READ | mmap.PROT_EXEC)


def _protect(at: int, size: int, access: int) -> None:
    page = at & -mmap.PAGESIZE
    if ctypes.CDLL(None, use_errno=True).mprotect(ctypes.c_void_p(page), ctypes.c_size_t(at + size - page), access):
        raise OSError(ctypes.get_errno(), "mprotect refuses to change the access to CuPy's code")
