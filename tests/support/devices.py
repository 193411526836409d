"""Arrays of a GPU for tests: torch's where it has CUDA, else those of cuda_stand_in, on a real GPU or in its place."""

import functools
import importlib.util
import re
from pathlib import Path
from typing import Any

import cuda_stand_in
import numpy as np
from cuda_stand_in import runtime

number = 0  # of the device that has them


def why_none() -> str:
    """Why there are none; empty if there are."""
    if cuda_stand_in.has_gpu():
        return "" if runtime.real_library() else "no libcudart.so, which comes with nvcc, to make arrays on the GPU"
    return cuda_stand_in.why_not()


@functools.cache
def has_cuda_torch() -> bool:
    """Whether the torch that is installed was built with CUDA. Told by its files: importing it takes seconds."""
    found = importlib.util.find_spec("torch")
    if found is None or found.origin is None:
        return False
    return bool(re.search(r"^cuda\b.*= *['\"]", Path(found.origin).with_name("version.py").read_text(), re.MULTILINE))


def on_device(**settings: object) -> dict[str, str]:
    """The environment of ranks whose arrays are on devices; settings: of the stand-in."""
    return {"ON_DEVICE": "1"} | (cuda_stand_in.environment(settings) if not cuda_stand_in.has_gpu() else {})


def to_device(x: Any) -> Any:
    if cuda_stand_in.has_gpu() and has_cuda_torch():
        import torch

        x = np.array(x)
        if x.dtype.name == "bfloat16":
            return torch.from_numpy(x.view(np.int16)).cuda(number).view(torch.bfloat16)
        return torch.from_numpy(x).cuda(number)
    from cuda_stand_in.arrays import DeviceArray

    return DeviceArray(x, number)


def to_host(x: Any) -> np.ndarray:
    if hasattr(x, "cpu"):
        x = x.cpu()
        if str(x.dtype) != "torch.bfloat16":  # which NumPy does not know
            return x.numpy()
        import ml_dtypes
        import torch

        return x.view(torch.int16).numpy().view(ml_dtypes.bfloat16)
    from cuda_stand_in.arrays import DeviceArray

    return (x if isinstance(x, DeviceArray) else DeviceArray.of(x)).get()
