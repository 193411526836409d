"""The Works and futures that compress_hook gives DDP for a bucket in flight."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch

from ...training.gradients.rotated_mean import RotatedWork
from ..work import Marks, Work, mark


class BucketWork(Work):
    """The Work of one bucket's all-reduces.

    If the gradients were rotated before encoding, the first thread that waits applies the inverse rotation.
    """

    def __init__(self, works: list[Any], buffer: torch.Tensor) -> None:
        parts = [part for work in works for part in (work.parts if isinstance(work, RotatedWork) else [work])]
        super().__init__(parts, [buffer])
        self._rotated_works = [work for work in works if isinstance(work, RotatedWork)]

    def _copy_back(self) -> None:
        with self._lock:
            if self._rotated_works:
                while self._rotated_works:
                    self._rotated_works.pop().finish()
                self._copied = mark(self._result)
            super()._copy_back()


class SideStreams:
    """One extra CUDA stream on each GPU, on which buckets are averaged concurrently with the backward pass."""

    def __init__(self) -> None:
        self._streams: dict[torch.device, Any] = {}

    @contextmanager
    def behind_current(self, device: torch.device) -> Iterator[None]:
        """Runs the block on the device's side stream, which first waits for the current stream. A no-op on the CPU."""
        if device.type != "cuda":
            yield
            return
        if device not in self._streams:
            self._streams[device] = torch.cuda.Stream(device, priority=-1)  # Other ranks wait for its kernels.
        self._streams[device].wait_stream(torch.cuda.current_stream(device))
        with torch.cuda.stream(self._streams[device]):
            yield

    def marks(self) -> Marks:
        return [(device, stream.record_event()) for device, stream in self._streams.items()]


class Enqueued(Work):
    """The Work of a bucket that is enqueued on the side streams. wait() makes the current stream wait for them."""

    def __init__(self, buffer: torch.Tensor, side: SideStreams) -> None:
        super().__init__((), [buffer])
        self._side_streams, self._copied = side, side.marks()

    def bucket_future(self, note_end: Callable[[], None] | None) -> Any:
        """Returns a future that holds the bucket's buffer, and whose result is set on the side stream.

        It avoids Future.then(), whose callback would run on another stream from torch's pool for each bucket.
        """
        buffer = self._result[0]
        future: torch.futures.Future[Any] = torch.futures.Future(devices=[buffer.device] * buffer.is_cuda)
        with self._side_streams.behind_current(buffer.device):
            if note_end:
                note_end()
            future.set_result(buffer)
        return future


def bucket_future(work: Any, note_end: Callable[[], None] | None = None) -> Any:
    """Returns the future that DDP expects from a hook: it holds the bucket's tensor once `work` has ended.

    note_end: called when `work` has ended.
    """
    if isinstance(work, Enqueued):
        return work.bucket_future(note_end)

    def result(future: Any) -> Any:
        if note_end:
            note_end()
        return future.value()[0]

    return work.get_future().then(result)
