"""encode() and decode() for arrays on a CUDA device, including the choice of stream and the allocation of results.

torch tensors and CuPy arrays are used on their library's current stream of their device, other arrays on the stream
that their __cuda_array_interface__ names (version 3), or on the default stream. Where the arrays of a call have several
streams, these wait for each other. New arrays come from the input's library.
"""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from .._core import interface_stream
from ..base.device_arrays import cupy_of, is_on_device, new_like, torch_of
from ..errors import DeviceError, InvalidArgument


def encode(core: Any, x: Any, wire: Any, residual: Any, counters: tuple[int, int, int]) -> Any:
    """Implements pycoll.codec.encode on a device. counters: the step, stream and index that seed random numbers."""
    kernels = _kernels("encode", x)
    source = _checked_input("encode", "x", x)
    if wire is None:
        count = math.prod(source.__cuda_array_interface__["shape"])
        wire = new_like("encode", "wire", x, core.most_bytes(count), "uint8")
    residual_array = None if residual is None else _checked_output("encode", "residual", residual)
    target = _checked_output("encode", "wire", wire)
    with _common_stream("encode", kernels, source, target, residual_array) as stream:
        bytes = kernels.encode(core, source, target, residual_array, *counters, stream)
        if bytes is None:  # An inexact TopK: only the device knows the number of entries.
            header = kernels.header(target, stream)
            bytes = len(header) + int.from_bytes(header[16:24], "little")
    return wire[:bytes]


def decode(wire: Any, out: Any, add: bool) -> Any:
    """Implements pycoll.codec.decode on a device."""
    kernels = _kernels("decode", wire)
    source = _checked_input("decode", "wire", wire)
    if out is None:
        with _common_stream("decode", kernels, source) as stream:
            out = new_like("decode", "out", wire, kernels.check(source, stream), "float32")
    target = _checked_output("decode", "out", out)
    with _common_stream("decode", kernels, source, target) as stream:
        (kernels.decode_add if add else kernels.decode_into)(target, source, stream)
    return out


def _kernels(operation: str, x: Any) -> Any:
    try:
        from .. import _cuda
    except ImportError as error:
        raise DeviceError(
            f"{operation}: got a {type(x).__name__} on a CUDA device, but pycoll has no CUDA kernels here ({error}); "
            "`pycoll doctor` says how to build them"
        ) from None
    return _cuda


def _checked_input(operation: str, name: str, x: Any) -> Any:
    """Checks that x is an ordinary dense array on a CUDA device, and returns it, detached if it is a torch tensor."""
    if not is_on_device(x):
        raise InvalidArgument(f"{operation}: {name} is a {type(x).__name__} in host memory, wanted a CUDA device's")
    torch = torch_of(x)
    if not torch:
        return x
    if x.is_sparse or x.is_conj() or x.is_neg():
        raise InvalidArgument(f"{operation}: {name} is a sparse, conjugated or negated tensor, wanted a plain one")
    return x.detach()


def _checked_output(operation: str, name: str, x: Any) -> Any:
    """Checks and returns an array that the kernels write. It must not be a tensor that autograd is tracking."""
    torch = torch_of(x)
    if torch and x.requires_grad and torch.is_grad_enabled():
        raise InvalidArgument(
            f"{operation}: {name} is a tensor that requires grad, wanted .detach() of it, or to be called under "
            "torch.no_grad()"
        )
    return _checked_input(operation, name, x)


@contextmanager
def _common_stream(operation: str, kernels: Any, *arrays: Any) -> Iterator[int]:
    """Yields the stream of the first array that has one, synchronized with the other arrays' streams.

    The yielded stream waits for the other streams before the block, and they wait for it after the block.
    """
    named = [_stream_of(operation, x) for x in arrays if x is not None]
    own, *others = dict.fromkeys(stream or 0 for stream in sorted(named, key=lambda stream: stream is None))
    for other in others:
        kernels.follow(own, other, arrays[0])
    yield own
    for other in others:
        kernels.follow(other, own, arrays[0])


def _stream_of(operation: str, x: Any) -> int | None:
    """Returns the CUDA stream of x, or None if x names no stream and is thus ordered on the default stream."""
    if torch := torch_of(x):
        stream = torch.cuda.current_stream(x.device).cuda_stream if x.is_cuda else None
    elif cupy := cupy_of(x):
        with x.device:
            stream = cupy.cuda.get_current_stream().ptr
    else:
        interface = getattr(x, "__cuda_array_interface__", {})
        stream = interface.get("stream")
        if stream == 0:
            raise InvalidArgument(
                f"got a {type(x).__name__} whose __cuda_array_interface__ names stream 0, which is ambiguous: "
                "1 is the default stream, 2 the per-thread default stream"
            )
        if address := interface.get("data", (0,))[0]:  # The stream may differ on the array's own device.
            stream = interface_stream(x, address, operation)
    return 0 if stream == 1 else stream  # both are the default stream
