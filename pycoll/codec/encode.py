"""Encodes arrays into the bytes that a rank would send, and decodes them."""

from typing import Any

import numpy as np

from .. import _core
from ..base.arguments import check_whole
from ..base.device_arrays import check_storage
from ..errors import InvalidArgument
from ..runtime.monitor.codec_span import in_codec_span
from . import cuda as cuda_codec
from .base import U32, U64, Codec, encoder_of
from .header import element_count
from .parse import named


@in_codec_span("encode")
def encode(
    x: Any,
    codec: Codec | str,
    *,
    residual: Any = None,
    step: int = 0,
    stream: int = 0,
    index: int = 0,
    wire: Any = None,
) -> Any:
    """Encodes `x` into the header and payload that a rank would send, uint8[bytes].

    docs/internals/wire.md has the layout.

    x: float32, any shape, C-contiguous; NumPy, torch, CuPy, or anything with the buffer protocol, DLPack or a
    __cuda_array_interface__.

    codec: any but SharedScale and PowerSGD, which need the other ranks.

    residual: float32, as long as x. x + residual is encoded, and residual becomes the compression error.

    step, stream, index: seed the random numbers, together with the codec's seed. They are the operation number, the
    rank, and the offset of x in a longer array.

    wire: the output buffer, uint8[most_bytes(codec, count)] or longer, of which a prefix is returned. Default: a new
    array.

    If x is on a CUDA device, all other arrays must be on that device, as is the result. The bytes are the same as on
    the CPU. The kernels are enqueued on the current stream of torch or CuPy, or on the one that the array's interface
    names; only TopK(exact=False) waits for the stream, to get the byte count. Without a `wire`, arrays from libraries
    other than torch and CuPy are rejected. On a device, `wire` must be aligned to 4 bytes, and TopK and RandomK accept
    fewer than 2^31 elements. A call that does not wait can be captured in a CUDA graph, whose replays reuse the random
    numbers of the captured step. A call that waits raises DeviceError during a capture.

    Raises InvalidArgument for an invalid argument, and DeviceError if there are no CUDA kernels or no device.
    """
    core = encoder_of(named(codec))
    for what, number, most in (("step", step, U64), ("stream", stream, U32), ("index", index, U64)):
        check_whole("encode", what, number, 0, most)
    for array in (x, residual, wire):
        check_storage("encode", array)
    if cuda_codec.is_on_device(x):
        return cuda_codec.encode(core, x, wire, residual, (step, stream, index))
    target = np.empty(core.most_bytes(_element_count(x)), np.uint8) if wire is None else wire
    bytes = core.encode(x, target, residual, step, stream, index)
    return target[:bytes].copy() if wire is None and bytes < target.size // 2 else target[:bytes]


def most_bytes(codec: Codec | str, count: int) -> int:
    """Returns the maximum size in bytes of the header and payload for `count` elements."""
    return encoder_of(named(codec)).most_bytes(check_whole("most_bytes", "count", count, 0, U64))


@in_codec_span("decode")
def decode(wire: Any, out: Any = None, *, add: bool = False) -> Any:
    """Decodes a `wire` from encode() into float32[count]. The header identifies the codec.

    wire: uint8.

    out: float32 with as many elements as were encoded. Default: a new array (torch or CuPy if `wire` is such an array
    on a CUDA device, otherwise NumPy).

    add: adds the decoded values to `out` instead of overwriting it.

    With CUDA, both arrays must be on the device. Decoding runs on the stream that encode() would use, and waits for
    that stream so that `wire` is validated before anything is written. So a CUDA graph cannot capture it.

    Raises TransportError if `wire` is truncated, corrupted, or holds a different number of elements than `out`;
    InvalidArgument for an invalid argument; and DeviceError if there are no CUDA kernels or no device.
    """
    if out is None and add:
        raise InvalidArgument("decode: add=True needs an out array to add to")
    for array in (wire, out):
        check_storage("decode", array)
    if cuda_codec.is_on_device(wire) or cuda_codec.is_on_device(out):
        return cuda_codec.decode(wire, out, add)
    if out is None:
        count = element_count(_bytes_of(wire))
        try:
            out = np.empty(count, np.float32)
        except MemoryError:
            raise InvalidArgument(f"decode: the payload holds {count} elements, for which there is no memory") from None
    (_core.decode_add if add else _core.decode_into)(out, wire)
    return out


def _element_count(x: Any) -> int:
    shape = getattr(x, "shape", None)
    return int(np.prod(shape, dtype=np.int64)) if shape is not None else _bytes_of(x).size // 4


def _bytes_of(x: Any) -> np.ndarray:
    """Returns the bytes of an array. For any other object it returns an empty array, and the core reports the error."""
    try:
        if hasattr(x, "__array__"):
            view = np.asarray(x)
        else:
            view = np.from_dlpack(x) if hasattr(x, "__dlpack__") else np.asarray(memoryview(x))
        return view.reshape(-1).view(np.uint8)
    except TypeError:
        return np.empty(0, np.uint8)
