"""A stand-in for the CUDA runtime: what pycoll does on a GPU, on machines that have none. README.md says how it works.

    cuda_stand_in.install()                                      # in this process, before pycoll._cuda is imported
    run_ranks(script, 2, env=cuda_stand_in.environment())        # in processes that it starts

After that pycoll finds a GPU. `cuda_stand_in.arrays` has arrays, streams and events for it. `make stand-in` builds it.
"""

import ctypes
import os
import sys
from collections.abc import Mapping
from importlib import import_module
from importlib.machinery import ExtensionFileLoader, ModuleSpec
from importlib.util import find_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType

FOLDER = Path(__file__).resolve().parent
BUILT = FOLDER.parent.parent / "build" / "cuda_stand_in"
LIBRARY = BUILT / "libcuda_stand_in.so"
TENSORS = BUILT / "libcuda_tensors.so"
NCCL = BUILT / "libnccl_stand_in.so"
MODULE = "pycoll._cuda"


def has_gpu() -> bool:
    """Whether there is an NVIDIA driver. Asks no CUDA library: a process that has done so can no longer fork."""
    return os.path.exists("/dev/nvidiactl") or os.path.exists("/dev/dxg")


def why_not() -> str:
    """Why there is no stand-in; empty if there is one."""
    if has_gpu():
        return "there is a GPU, and no need for a stand-in"
    return "" if LIBRARY.exists() else "no stand-in for CUDA: `make stand-in` builds it where there is an nvcc"


class _Finder:
    """Finds pycoll._cuda as it was linked to the stand-in."""

    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name != MODULE:
            return None
        file = next(BUILT.glob("_cuda*.so"))
        return spec_from_file_location(name, file, loader=ExtensionFileLoader(name, str(file)))


def install() -> None:
    """pycoll._cuda is the stand-in's from now on."""
    if why_not():
        raise RuntimeError(why_not())
    if _Finder in sys.meta_path:
        return
    if MODULE in sys.modules:
        raise RuntimeError(f"{MODULE} is imported already")
    sys.meta_path.insert(0, _Finder)


class _TorchFinder:
    """Finds torch, and gives it CUDA. It asks once whether there is any, while it is imported."""

    @classmethod
    def find_spec(cls, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name != "torch":
            return None
        sys.meta_path.remove(cls)
        spec = find_spec(name)
        sys.meta_path.insert(0, cls)  # A program may only ask whether torch is there, and import it later.
        if spec is None or spec.loader is None:
            return None
        ctypes.CDLL(str(TENSORS))
        execute = spec.loader.exec_module

        def exec_module(module: ModuleType) -> None:
            execute(module)
            import_module(".torch_tensors", __name__).give_cuda()

        spec.loader.exec_module = exec_module  # type: ignore[method-assign]
        return spec


def install_in_torch() -> None:
    """torch, which is not imported yet, will have CUDA tensors."""
    if "torch" in sys.modules:
        raise RuntimeError("torch is imported already")
    if not TENSORS.exists():
        raise RuntimeError(f"no {TENSORS.name}: `make stand-in` builds it where torch is installed")
    sys.meta_path.insert(0, _TorchFinder)


def environment(settings: Mapping[str, object] | None = None) -> dict[str, str]:
    """What processes that have the stand-in need in their environment; settings: STAND_IN_SEED=3 is {"seed": 3}."""
    paths = [str(FOLDER / "site"), str(FOLDER.parent), *filter(None, [os.environ.get("PYTHONPATH")])]
    said = {f"STAND_IN_{name.upper()}": str(value) for name, value in (settings or {}).items()}
    return {"PYTHONPATH": os.pathsep.join(paths), **said}
