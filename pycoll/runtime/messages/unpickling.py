"""Unpickles CUDA tensors onto the calling thread's current device, or onto the CPU in a process without a GPU.

torch restores the sender's device index, which would create a context on another rank's GPU.
"""

import functools
import io
import pickle
from collections.abc import Callable, Iterable
from typing import Any


class DeviceUnpickler(pickle.Unpickler):
    """An unpickler that puts CUDA tensors on the current device, by replacing the two torch functions that pick it."""

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        if (module, name) == ("torch.storage", "_load_from_bytes"):
            return _load_storage
        if (module, name) == ("torch._utils", "_rebuild_wrapper_subclass"):
            return functools.partial(_rebuild_wrapper, found)
        return found


def unpickle(pickled: bytes | memoryview, buffers: Iterable[Any] = ()) -> Any:
    """Unpickles like pickle.loads, with CUDA tensors on the current device."""
    return DeviceUnpickler(io.BytesIO(pickled), buffers=buffers).load()


def _local_device(device: str) -> str:
    import torch

    if not device.startswith("cuda"):
        return device
    return f"cuda:{torch.cuda.current_device()}" if torch.cuda.is_available() else "cpu"


def _load_storage(saved: bytes) -> Any:
    import torch

    def restore(storage: Any, device: str) -> Any:
        return torch.serialization.default_restore_location(storage, _local_device(device))

    return torch.load(io.BytesIO(saved), map_location=restore, weights_only=False)


def _rebuild_wrapper(rebuild: Callable[..., Any], *arguments: Any) -> Any:
    """Rebuilds a tensor wrapper subclass, such as DTensor, on the local device.

    A wrapper has no storage of its own, so its device is among the pickled `arguments`.
    """
    import torch

    return rebuild(
        *(torch.device(_local_device(str(each))) if isinstance(each, torch.device) else each for each in arguments)
    )


__all__ = ["DeviceUnpickler", "unpickle"]
