"""Means of gradients by PowerSGD with a fixed rank, whose factors travel in float32."""

from collections.abc import Sequence
from typing import Any

from ...comm.channel import Channel
from ...comm.internal import start_factored_mean
from ...runtime.monitor.codec_span import CodecSpan
from .bucket import Work


def start_powersgd(channel: Channel, matrices: Sequence[Any], encoding: dict[str, Any]) -> Work:
    """Starts to average in place. The Work's wait() starts a second all-reduce."""
    if all(matrix.itemsize == 4 for matrix in matrices):
        work: Work = start_factored_mean(channel, list(matrices), **encoding)
        return work
    with CodecSpan("encode", encoding["codec"]):
        wide = [matrix.float() for matrix in matrices]
    return _Widened(start_factored_mean(channel, wide, **encoding), wide, matrices)


class _Widened:
    """An operation on float32 copies of 16-bit matrices, which get the result when it is waited for."""

    def __init__(self, work: Work, wide: Sequence[Any], matrices: Sequence[Any]) -> None:
        self._work, self._pairs = work, list(zip(matrices, wide, strict=True))

    def wait(self) -> None:
        self._work.wait()
        with CodecSpan("decode"):
            for matrix, wide in self._pairs:
                matrix.copy_(wide)
        self._pairs = []
