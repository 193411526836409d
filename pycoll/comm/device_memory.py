"""Wraps CUDA memory that pycoll has allocated as an array of whichever library is available."""

import importlib.util
import math
from typing import Any

import numpy as np

from .. import _core
from ..errors import InvalidArgument


class DeviceMemory:
    """A buffer on a CUDA device, which every array made from it keeps alive.

    memory: a _core.PeerMemory.
    mark: an object that is kept alive with the buffer, and whose destructor tells the other ranks that this rank has
        dropped its arrays.
    """

    def __init__(self, memory: Any, nbytes: int, mark: Any) -> None:
        self._memory, self._drop_notifier = memory, mark
        self.__cuda_array_interface__ = _cuda_array_interface(memory.address, (nbytes,), np.dtype(np.uint8))


class PlainArray:
    """A device array for processes without torch and CuPy. It offers only a __cuda_array_interface__."""

    def __init__(self, memory: DeviceMemory, shape: tuple[int, ...], dtype: np.dtype) -> None:
        self.shape, self.dtype, self._memory = shape, dtype, memory
        address = memory.__cuda_array_interface__["data"][0]
        self.__cuda_array_interface__ = _cuda_array_interface(address, shape, dtype)


def _cuda_array_interface(address: int, shape: tuple[int, ...], dtype: np.dtype) -> dict[str, Any]:
    data = (address if math.prod(shape) else 0, False)
    return {"shape": shape, "typestr": dtype.str, "data": data, "strides": None, "stream": None, "version": 3}


def as_array(memory: DeviceMemory, shape: tuple[int, ...], dtype: Any, device: int) -> Any:
    """Wraps the memory as a torch tensor for a torch dtype, else as a CuPy array, or without CuPy as a PlainArray."""
    if type(dtype).__module__ == "torch":
        import torch

        return torch.as_tensor(memory, device=f"cuda:{device}").view(dtype).reshape(shape)
    if importlib.util.find_spec("cupy"):
        import cupy

        with cupy.cuda.Device(device):
            return cupy.asarray(memory).view(dtype).reshape(shape)
    return PlainArray(memory, shape, dtype)


def cuda_device(operation: str, rank: int, device: Any) -> int | None:
    """Returns the index of the CUDA device that `device` names, or None for the host."""
    name = "cpu" if device is None else str(device)
    kind, _, number = name.partition(":")
    if kind == "cpu":
        return None
    if kind != "cuda" or (number and not number.isdecimal()):
        raise InvalidArgument(f'{operation}: rank {rank} got device {device!r}, wanted "cpu", "cuda" or "cuda:1"')
    return int(number) if number else _core.current_device()
