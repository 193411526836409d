"""Times the work that a codec takes from a GPU's backward pass, or from a processor's."""

import time
from collections.abc import Callable
from typing import Any

from .... import _core
from ....codec import Codec

_MOST_ELEMENTS = 1 << 22  # A GPU takes longer for so many than its host does to launch the kernels.
_REPEATS = 3
#: A bucket of "lowrank" costs a GPU's host about so many seconds. bench/run.py gpu_step_cost counts them.
LOW_RANK_HOST_SECONDS = 1e-3


def kernel_seconds(codec: Codec, like: Any, count: int) -> float:
    """For each element of a bucket of `count`, on the GPU that has `like`. It waits for that GPU.

    In an all-reduce, a rank encodes as many elements as it has, and decodes up to twice as many.
    """
    import torch

    count = min(count, _MOST_ELEMENTS)
    x = torch.arange(count, dtype=torch.float32, device=like.device).sin_()
    residual, payloads, parts = torch.zeros_like(x), _core.Payloads(x), [(0, count, 0)]
    wire = x.new_empty(payloads.bytes(codec.core, count), dtype=torch.uint8)

    def encode_and_decode() -> None:
        payloads.encode(codec.core, x, residual, parts, wire, 0, 0, 0, 1, (0.0, 1.0))
        for _ in range(2):
            payloads.decode(codec.core, x, parts, wire)

    return _least_seconds(encode_and_decode, x) / count


def operations_per_second(like: Any) -> float:
    """The rate of float32 matrix products on the device that has `like`, which is a tensor of torch."""
    import torch

    side, rank = (2048, 256) if like.is_cuda else (1024, 128)
    factor, out = like.new_ones(side, rank, dtype=torch.float32), like.new_empty(side, side, dtype=torch.float32)
    return 2 * side * side * rank / _least_seconds(lambda: out.addmm_(factor, factor.T, beta=0), out)


def _least_seconds(call: Callable[[], object], like: Any) -> float:
    """A GPU's own clock leaves out the time that its host takes to notice the end."""
    import torch

    seconds = []
    for _ in range(_REPEATS):
        if like.is_cuda:
            stream = torch.cuda.current_stream(like.device)
            begin, end = (torch.cuda.Event(enable_timing=True) for _ in range(2))
            begin.record(stream)
            call()
            end.record(stream)
            end.synchronize()
            seconds.append(begin.elapsed_time(end) / 1e3)
        else:
            since = time.perf_counter()
            call()
            seconds.append(time.perf_counter() - since)
    return max(float(min(seconds)), 1e-6)
