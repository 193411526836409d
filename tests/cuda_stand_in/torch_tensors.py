"""torch's CUDA tensors, on the devices of the stand-in.

    run_ranks(script, 2, env=cuda_stand_in.environment({"torch": 1}))
    x = torch.ones(3, device="cuda")  # and .cuda(), .to("cuda"), streams, events, autograd, optimizers, futures

They are torch's own, with memory of the stand-in; tensors/ has all that a build with CUDA brings. Random numbers are
those of the CPU's generator. There are no graphs, no NCCL, and no operations that torch has for CUDA alone.
"""

from types import SimpleNamespace
from typing import Any

import torch


class Stream(torch.Stream):
    """torch.cuda.Stream."""

    def __new__(cls, device: Any = None, priority: int = 0, **known: int) -> Stream:
        if known:
            return super().__new__(cls, **known)
        index = torch.cuda._utils._get_device_index(device, optional=True)
        return super().__new__(cls, torch.device("cuda", index), priority=priority)

    cuda_stream = property(lambda self: self.stream_id)

    def wait_stream(self, stream: torch.Stream) -> None:
        self.wait_event(stream.record_event())


class Event(torch.Event):
    """torch.cuda.Event."""

    def __new__(cls, enable_timing: bool = False, blocking: bool = False, interprocess: bool = False) -> Event:
        kind = cls.__base__ if enable_timing else cls  # elapsed_time() takes no subclass.
        return super().__new__(kind, device="cuda", enable_timing=enable_timing, blocking=blocking)

    cuda_event = property(lambda self: self.event_id)


def _stream(device: int) -> tuple[int, int, int]:
    stream = torch._C._accelerator_getStream(device)
    return stream.stream_id, stream.device_index, stream.device_type


def _set_stream(stream_id: int, device_index: int, device_type: int) -> None:
    torch._C._accelerator_setStream(
        torch.Stream(stream_id=stream_id, device_index=device_index, device_type=device_type)
    )


def _default_stream(device: int) -> tuple[int, int, int]:
    return 0, device, _stream(device)[2]


_resize, _clone, _to = torch.UntypedStorage.resize_, torch.UntypedStorage.clone, torch.UntypedStorage.to


def _bytes_of(storage: torch.UntypedStorage) -> torch.Tensor:
    return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)


def _clone_storage(self: torch.UntypedStorage) -> torch.UntypedStorage:
    return _bytes_of(self).clone().untyped_storage() if self.is_cuda else _clone(self)


def _move_storage(self: torch.UntypedStorage, *, device: Any, non_blocking: bool = False) -> torch.UntypedStorage:
    if torch.device(device).type != "cuda":
        return _to(self, device=device, non_blocking=non_blocking)
    return _bytes_of(self).to(device, non_blocking=non_blocking).untyped_storage()


def _resize_storage(self: torch.UntypedStorage, bytes: int) -> torch.UntypedStorage:
    if not self.is_cuda:
        return _resize(self, bytes)
    torch.ops.stand_in.resize_storage(_bytes_of(self), bytes)
    return self


def give_cuda() -> None:
    """Makes what is there the functions that torch.cuda is made of."""
    core, cuda = torch._C, torch.cuda
    core._cuda_getDeviceCount = core._accelerator_hooks_device_count
    core._cuda_getDevice = core._accelerator_getDeviceIndex
    core._cuda_setDevice = core._accelerator_setDeviceIndex
    core._cuda_synchronize = lambda: core._accelerator_synchronizeDevice(core._accelerator_getDeviceIndex())
    core._cuda_getCurrentStream, core._cuda_getDefaultStream, core._cuda_setStream = (
        _stream,
        _default_stream,
        _set_stream,
    )
    core._cuda_getCurrentRawStream = lambda device: _stream(device)[0]
    core._cuda_sleep = torch.ops.stand_in.sleep
    core._cuda_isCurrentStreamCapturing = torch.cuda.graphs._cuda_isCurrentStreamCapturing = lambda: False
    core._cuda_hasPrimaryContext = lambda device: True
    core._cuda_emptyCache = lambda: None
    cuda._exchange_device = core._accelerator_exchangeDevice
    cuda._maybe_exchange_device = core._accelerator_maybeExchangeDevice
    cuda._get_device_properties = lambda device: SimpleNamespace(name="stand-in", major=9, minor=0)
    torch.UntypedStorage.resize_, torch.UntypedStorage.clone = _resize_storage, _clone_storage
    torch.UntypedStorage.to = _move_storage
    cuda.Stream = cuda.streams.Stream = Stream
    cuda.Event = cuda.streams.Event = Event
    cuda._initialized = True
    for kernel in "flash", "mem_efficient", "cudnn":  # A build with CUDA would ask the real driver about them.
        getattr(torch.backends.cuda, f"enable_{kernel}_sdp")(False)
    torch.backends.cudnn.enabled = False
    cuda.default_generators = tuple(torch.Generator() for _ in range(cuda.device_count()))
