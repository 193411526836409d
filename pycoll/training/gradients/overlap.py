"""Keeps two compressed buckets in flight at once between machines.

A communicator runs one collective at a time, and all ranks must start them in the same order. So some collectives run
on a duplicate communicator, which has its own thread and stream:

- every second GPU bucket, so that one bucket is encoded while another is sent;
- the second all-reduce (long factors) of a low-rank codec, which each rank starts whenever its first has finished.

On a GPU, the long factors are also computed on a stream of their own. The host is usually far ahead of the backward
pass, so on its stream they could start only after all of it.

Results do not depend on the communicator, since each call passes its own step and feedback.
"""

import weakref
from collections import deque
from typing import Any

from ...comm import Communicator
from ...comm.channel import Channel
from .auto.auto_codec import is_networked
from .compression import Compression


class BucketOverlap:
    """Owns the duplicate communicator, and decides which collectives run on it."""

    def __init__(self, compression: Compression | None) -> None:
        self._codec = compression.codec if compression else None
        self._comm_and_duplicate: tuple[Communicator, Communicator] | None = None
        self._alternates_communicators = False
        self._long_factor_stream: Any = None
        self.unfinished: list[Any] = []  # These are the LowRankWorks, in the order of their starts.

    def open(self, comm: Communicator, gradients: Any) -> None:
        """Duplicates the communicator once, if these gradients benefit. In that case it is collective, and blocks.

        Do not call it if ranks may be lost or join, since recovery handles only one communicator.
        """
        if self._comm_and_duplicate or self._codec is None or not is_networked(comm):
            return
        codec = self._codec.at(0) or self._codec  # "auto" may have no codec yet.
        # PowerSGD with float32 factors encodes on the caller's stream, which no transfer holds up.
        if codec.has_encoded_factors or (gradients.is_cuda and not codec.needs_matrices):
            from .streams import new_stream_for

            self._alternates_communicators = gradients.is_cuda
            self._long_factor_stream = new_stream_for(gradients)
            self._comm_and_duplicate = comm, comm.dup()
            # Communicators close by themselves then.
            weakref.finalize(self, self._comm_and_duplicate[1].close).atexit = False

    def channel_for(self, channel: Channel, bucket: int) -> Channel:
        """Returns the channel for this bucket number.

        The first bucket always uses `channel`, so that a peer that calls another collective there is detected.
        """
        return (self._duplicate() if bucket % 2 and self._alternates_communicators else None) or channel

    def _duplicate(self) -> Communicator | None:
        if self._comm_and_duplicate is None:
            return None
        comm, duplicate = self._comm_and_duplicate
        duplicate.timeout = comm.timeout  # A script may have changed it.
        return duplicate

    def send_ready(self) -> None:
        """Starts the second all-reduce (long factors) of each low-rank bucket whose first all-reduce has finished.

        It never waits, since another rank may start a bucket only in step(), after a collective of the script's own.
        """
        for work in self.unfinished if self._comm_and_duplicate else ():
            if not work.has_short():
                break
            work.send_long(self._duplicate(), self._long_factor_stream)

    def finish(self) -> None:
        """Finishes all low-rank buckets. Earlier buckets' factors are multiplied while later ones are in flight."""
        works, self.unfinished = self.unfinished, []
        sent: deque[Any] = deque()
        for work in works:
            while sent and not work.has_short() and sent[0].has_long():
                sent.popleft().finish()
            work.send_long(self._duplicate(), self._long_factor_stream)
            sent.append(work)
        for work in sent:
            work.finish()

    def add_stats(self, stats: dict[str, Any]) -> dict[str, Any]:
        """Returns `stats`, the original communicator's statistics, with the duplicate's counts added."""
        counts = self._comm_and_duplicate[1].stats() if self._comm_and_duplicate else {}
        return stats | {name: stats[name] + count for name, count in counts.items()}

    def close(self) -> None:
        """Waits for the duplicate communicator's operations, and closes it."""
        if self._comm_and_duplicate:
            self._comm_and_duplicate[1].close()
