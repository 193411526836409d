"""Calls of the CUDA runtime: of the stand-in's, which has a few functions of its own, or of NVIDIA's on a GPU."""

import contextlib
import ctypes
import functools
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

from . import LIBRARY, has_gpu, why_not


class CudaError(RuntimeError):
    """A call of the runtime failed; `name` is the error's, as in "cudaErrorInvalidValue"."""

    def __init__(self, call: str, name: str) -> None:
        super().__init__(f"{call}: {name}")
        self.name = name


@functools.cache
def real_library() -> str:
    """NVIDIA's libcudart.so: that of nvcc, else one that the loader finds. Empty if there is none."""
    nvcc = shutil.which("nvcc")
    homes = [os.environ.get("CUDA_HOME"), str(Path(nvcc).resolve().parents[1]) if nvcc else None, "/usr/local/cuda"]
    for name in (
        *(f"{home}/lib64/libcudart.so" for home in homes if home),
        "libcudart.so",
        "libcudart.so.13",
        "libcudart.so.12",
    ):
        with contextlib.suppress(OSError):
            ctypes.CDLL(name)
            return name
    return ""


@functools.cache
def library() -> ctypes.CDLL:
    if has_gpu():
        loaded = ctypes.CDLL(real_library())
        loaded.cudaGetErrorName.restype = ctypes.c_char_p
        return loaded
    if why_not():
        raise RuntimeError(why_not())
    loaded = ctypes.CDLL(str(LIBRARY))
    loaded.cudaGetErrorName.restype = ctypes.c_char_p
    loaded.stand_in_launches.restype = ctypes.c_uint64
    loaded.stand_in_bus_bytes.restype = ctypes.c_uint64
    loaded.stand_in_memory_bytes.restype = ctypes.c_uint64
    loaded.stand_in_spent_slices.restype = ctypes.c_uint64
    loaded.stand_in_take_calls.restype = ctypes.c_char_p
    loaded.stand_in_has_context.restype = ctypes.c_bool
    return loaded


def call(name: str, *arguments: Any) -> None:
    """Calls a function that returns a cudaError_t. Integers are passed with 64 bits."""
    wide = [ctypes.c_uint64(each) if isinstance(each, int) else each for each in arguments]
    if error := getattr(library(), name)(*wide):
        library().cudaGetLastError()  # or the next launch would be blamed
        raise CudaError(name, library().cudaGetErrorName(error).decode())


def let_go(name: str, *arguments: Any) -> None:
    """As call(), where nobody can do anything about an error: of a device that has failed, nothing can be freed."""
    with contextlib.suppress(CudaError):
        call(name, *arguments)


def get(name: str, kind: Any, *arguments: Any) -> Any:
    """As call(), of a function whose first argument is where it writes its result, a ctypes `kind`."""
    result = kind()
    call(name, ctypes.byref(result), *arguments)
    return result.value


def allocate(bytes: int, stream: int) -> int:
    """Device memory; the stand-in's can be opened by other processes."""
    if has_gpu():
        return get("cudaMallocAsync", ctypes.c_void_p, bytes, stream) if bytes else 0
    return get("cudaMalloc", ctypes.c_void_p, bytes) or 0


def free(address: int, stream: int) -> None:
    """Gives it back when the stream has come so far."""
    call("cudaFreeAsync" if has_gpu() else "stand_in_free", address, stream)


def has_context(device: int) -> bool:
    """Whether some call of this process needed a context on the device."""
    return has_gpu() or bool(library().stand_in_has_context(device))


def launches() -> int:
    """Kernels launched by this process."""
    return int(library().stand_in_launches())


def bus_bytes() -> tuple[int, int]:
    """Bytes that this process has moved to devices and to the host. Those of kernels count only with `races`."""
    return int(library().stand_in_bus_bytes(0)), int(library().stand_in_bus_bytes(1))


def memory_bytes(*, peak: bool = False) -> tuple[int, int]:
    """Bytes of device memory and of pinned memory in this process. peak: the most since the last such question."""
    return int(library().stand_in_memory_bytes(0, int(peak))), int(library().stand_in_memory_bytes(1, int(peak)))


def calls_of(work: Callable[[], object]) -> list[str]:
    """The names of the runtime's calls that this thread makes in work()."""
    library().stand_in_take_calls()
    work()
    return library().stand_in_take_calls().decode().split()


def spent_slices() -> int:
    """Time slices at whose end a kernel of this process was waiting for another."""
    return int(library().stand_in_spent_slices())


def configure(**settings: object) -> None:
    """Changes settings of this process and of those that it starts: configure(devices=0) is STAND_IN_DEVICES=0."""
    for name, value in settings.items():
        library().stand_in_set(f"STAND_IN_{name.upper()}".encode(), str(value).encode())


def forget() -> None:
    """In a child forked by a process that has used the stand-in: begins anew. CUDA cannot do that."""
    library().stand_in_forget()
