"""Averages gradients with PowerSGD of a fixed rank, whose factors are sent as float32."""

from collections.abc import Sequence
from typing import Any

from ...comm.channel import Channel
from ...comm.internal import start_factored_mean
from ...runtime.monitor.codec_span import CodecSpan
from .bucket import Work


def start_powersgd(channel: Channel, matrices: Sequence[Any], encoding: dict[str, Any]) -> Work:
    """Starts to average the matrices in place with PowerSGD. The returned Work's wait() runs the second all-reduce."""
    if all(matrix.itemsize == 4 for matrix in matrices):
        work: Work = start_factored_mean(channel, list(matrices), **encoding)
        return work
    with CodecSpan("encode", encoding["codec"]):
        wide = [matrix.float() for matrix in matrices]
    return _Float32CopyWork(start_factored_mean(channel, wide, **encoding), wide, matrices)


class _Float32CopyWork:
    """The handle of an all-reduce of float32 copies of 16-bit matrices. wait() copies the result to the originals."""

    def __init__(self, work: Work, wide: Sequence[Any], matrices: Sequence[Any]) -> None:
        self._work, self._matrices_and_copies = work, list(zip(matrices, wide, strict=True))

    def wait(self) -> None:
        self._work.wait()
        with CodecSpan("decode"):
            for matrix, wide in self._matrices_and_copies:
                matrix.copy_(wide)
        self._matrices_and_copies = []
