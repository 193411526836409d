"""Waits for the pending collectives that use a tensor, before Python code reads or writes that tensor directly."""

import sys
from typing import Any


def span_of(tensor: Any) -> tuple[int, int]:
    """Returns the half-open range of addresses that a strided tensor covers."""
    begin = tensor.data_ptr()
    if tensor.is_contiguous():  # as every empty one is
        return begin, begin + tensor.nbytes
    last = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    return begin, begin + (last + 1) * tensor.element_size()


def await_users(comm: Any, tensor: Any, *, is_written: bool) -> None:
    """Waits for the pending collectives that write the tensor, and with `is_written` also for those that read it.

    For a CUDA tensor, the current stream waits instead of the host. Errors of those collectives are not raised here,
    but by their own Work objects.
    """
    stream = 0
    if tensor.is_cuda:
        cuda = sys.modules["torch"].cuda
        if cuda.is_current_stream_capturing():  # A graph cannot wait for what is outside it.
            return
        stream = cuda.current_stream(tensor.device).cuda_stream
    comm._await_users(*span_of(tensor), is_written, stream)
