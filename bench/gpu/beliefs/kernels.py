"""kernels.cu as a library. It is linked to no runtime, so the same file serves NVIDIA's and the stand-in's."""

import ctypes
import functools
import os
import shutil
import subprocess
from pathlib import Path

import cuda_stand_in
from cuda_stand_in import runtime
from harness import ROOT

HERE = Path(__file__).resolve().parent
LIBRARY = ROOT / "build" / "libbelief_kernels.so"
BODIES = cuda_stand_in.BUILT / "libbelief_bodies.so"
# Those of pycoll's wheels, which cmake/PycollCuda.cmake names.
CODES = ("sm_70", "sm_75", "sm_80", "sm_90", "sm_100", "sm_120")


def find_nvcc() -> str | None:
    """Looks where runtime.real_library() does, in the same order: kernels need the runtime of their compiler."""
    home = os.environ.get("CUDA_HOME")
    folders = [home and f"{home}/bin", os.environ.get("PATH"), "/usr/local/cuda/bin"]
    return shutil.which("nvcc", path=os.pathsep.join(filter(None, folders)))


def build(nvcc: str) -> None:
    """Does nothing if the library is newer than its sources. Raises CalledProcessError."""
    contexts = (ROOT / "csrc" / "kernels" / "device").glob("*context.h")
    sources = [Path(nvcc), HERE / "kernels.py", HERE / "kernels.cu", HERE / "bodies.h", *contexts]
    if LIBRARY.exists() and all(each.stat().st_mtime < LIBRARY.stat().st_mtime for each in sources):
        return
    known = subprocess.check_output([nvcc, "--list-gpu-code"], text=True).split()
    wanted = [code for code in CODES if code in known]
    ptx = wanted[0].replace("sm_", "compute_")  # One serves all, since these kernels use no newer instruction.
    codes = ["-Wno-deprecated-gpu-targets", *(f"-gencode=arch={ptx},code={code}" for code in (ptx, *wanted))]
    LIBRARY.parent.mkdir(exist_ok=True)
    unfinished = LIBRARY.with_suffix(f".{os.getpid()}.so")
    options = ["-std=c++20", "-shared", "-Xcompiler=-fPIC", "-cudart=none", f"-I{ROOT / 'csrc'}", *codes]
    subprocess.run([nvcc, *options, HERE / "kernels.cu", "-o", unfinished], check=True)
    unfinished.replace(LIBRARY)


@functools.cache
def load() -> ctypes.CDLL:
    ctypes.CDLL(runtime.library()._name, ctypes.RTLD_GLOBAL)
    if not cuda_stand_in.has_gpu():
        ctypes.CDLL(str(BODIES))
    return ctypes.CDLL(str(LIBRARY))


def kernel(name: str) -> ctypes.c_void_p:
    """What cudaLaunchKernel takes for "wait", "copy" or "ping_pong"."""
    return ctypes.c_void_p.in_dll(load(), f"{name}_kernel")
