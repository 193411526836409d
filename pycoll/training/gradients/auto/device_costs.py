"""Measures the compute time that a codec costs on a GPU or a CPU."""

import time
from collections.abc import Callable
from typing import Any

from .... import _core
from ....codec import Codec
from ....codec.factored_bucket import LATEST_RULE, FactoredBucket, FactorPlan
from ....codec.matrices import plain_arithmetic

_MAX_ELEMENTS = 1 << 22  # A GPU takes longer for so many than its host does to launch the kernels.
_REPEATS = 3
# A matrix of so many elements exceeds a processor's cache, or keeps a GPU busy.
_MAX_FACTORED_ELEMENTS, _MAX_FACTORED_ELEMENTS_ON_GPU = 1 << 22, 1 << 25
_BUCKET_ELEMENTS = 1 << 23  # A GPU factors the matrices of a bucket together, in little more time than one.


def kernel_seconds(codec: Codec, like: Any, count: int) -> float:
    """Returns the seconds per element that encoding and decoding `count` elements takes on the GPU of `like`.

    It times one encode and two decodes, since in an all-reduce a rank encodes as many elements as it has, and decodes
    up to twice as many. It waits for the GPU.
    """
    import torch

    count = min(count, _MAX_ELEMENTS)
    x = torch.arange(count, dtype=torch.float32, device=like.device).sin_()
    residual, payloads, parts = torch.zeros_like(x), _core.Payloads(x), [(0, count, 0)]
    wire = x.new_empty(payloads.bytes(codec.core, count), dtype=torch.uint8)

    def encode_and_decode() -> None:
        payloads.encode(codec.core, x, residual, parts, wire, 0, 0, 0, 1, (0.0, 1.0))
        for _ in range(2):
            payloads.decode(codec.core, x, parts, wire)

    return _min_seconds(encode_and_decode, x) / count


def factor_seconds(like: Any, shape: tuple[int, int], rank: int) -> float:
    """Returns the measured seconds per element that the "lowrank" codec computes for a matrix of this shape.

    like: a torch tensor with the gradients' dtype and device.
    rank: the rank of the factors.
    """
    import torch

    if not rank:
        return 0.0
    width, length = sorted(shape)
    length = max(
        min(length, (_MAX_FACTORED_ELEMENTS_ON_GPU if like.is_cuda else _MAX_FACTORED_ELEMENTS) // width), rank
    )
    each = length * width
    count = each * (max(_BUCKET_ELEMENTS // each, 1) if like.is_cuda else 1)
    plan = FactorPlan([(length, width, rank, first) for first in range(0, count, each)], count, LATEST_RULE, 4.0, 0, 2)
    with torch.no_grad(), plain_arithmetic(like):
        x = torch.arange(count, dtype=torch.float32, device=like.device).sin_().to(like.dtype)
        residual, gradients, outs = torch.zeros_like(x, dtype=torch.float32), x.split(each), x.clone().split(each)

        def factor() -> None:
            bucket = FactoredBucket(plan, gradients, outs, residual)
            bucket.make_short([None] * len(gradients))
            long, _, means = bucket.make_long()
            means.copy_(long)
            bucket.finish(1)

        return _min_seconds(factor, x) / count


def _min_seconds(call: Callable[[], object], like: Any) -> float:
    """Returns the shortest time of a few runs of `call`. On a GPU it uses CUDA events, to exclude host overhead."""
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
