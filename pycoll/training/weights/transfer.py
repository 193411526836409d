"""The messages of one broadcast of weights.

The root broadcasts every block's digests and patch while it encodes later blocks. Then all ranks report which blocks
they still lack. If any are lacking, the root sends those blocks in full, and the ranks report again to confirm the
result.
"""

import struct
from collections import deque
from collections.abc import Iterator, Sequence

import numpy as np

from ..._core import Work
from ...comm import Communicator
from .blocks import Block
from .receiver import Receiver
from .sender import Delta, Sender

TAG = 0x7FFF_5754  # Programs are unlikely to use it for their own messages.
_DELTA_HEADER = struct.Struct("<QQI")  # The old digest, the new digest, and the length of the patch that follows.
_MIN_MESSAGE_BYTES, _MESSAGE_BYTES, _IN_FLIGHT_BYTES = 64 << 10, 1 << 20, 2 << 20


class Transfer:
    """One rank's side of a broadcast of weights. `nbytes` counts what it has sent as the root, or received."""

    def __init__(self, comm: Communicator, root: int, blocks: Sequence[Block]) -> None:
        self._comm, self._root, self._blocks = comm, root, blocks
        self._in_flight: deque[tuple[Work, int]] = deque()
        self.nbytes = 0

    def run(self, role: Sender | Receiver) -> np.ndarray:
        """Runs the transfer. Returns bool[blocks, ranks], equal on all ranks: True where a block is still wrong."""
        if isinstance(role, Sender):
            self._send_deltas(role)
        else:
            self._receive_deltas(role)
        missing = self._gather_missing(role)
        if not missing.any():
            return missing
        for ranks, batch in self._batches(missing):
            if isinstance(role, Sender):
                self._relay(role.content(batch), ranks)
            elif self._comm.rank in ranks:
                self._receive_blocks(role, batch, ranks)
        return self._gather_missing(role)

    def _send_deltas(self, sender: Sender) -> None:
        message = bytearray()
        for count, (old, new, patch) in enumerate(sender.deltas(self._blocks), 1):
            message += _DELTA_HEADER.pack(old, new, len(patch)) + patch
            # Short messages let receivers start early. They grow while the link is busy, as in Nagle's algorithm.
            busy = self._in_flight and not self._in_flight[-1][0].done()
            if len(message) >= (_MESSAGE_BYTES if busy else _MIN_MESSAGE_BYTES) or count == len(self._blocks):
                for part in np.array([len(message)], np.int64), np.frombuffer(message, np.uint8):
                    self._add_in_flight(self._comm.broadcast(part, self._root, wait=False), part.nbytes)
                self.nbytes += len(message)
                message = bytearray()

    def _receive_deltas(self, receiver: Receiver) -> None:
        i = 0
        while i < len(self._blocks):
            size = int(self._comm.broadcast(np.zeros(1, np.int64), self._root)[0])
            message, at = self._comm.broadcast(np.empty(size, np.uint8), self._root).tobytes(), 0
            self.nbytes += size
            while at < size:
                old, new, length = _DELTA_HEADER.unpack_from(message, at)
                at += _DELTA_HEADER.size + length
                receiver.apply(i, Delta(old, new, message[at - length : at]))
                i += 1

    def _gather_missing(self, role: Sender | Receiver) -> np.ndarray:
        self._drain(0)
        mine = role.missing() if isinstance(role, Receiver) else [False] * len(self._blocks)
        table = self._comm.allgather(np.packbits(mine)).reshape(self._comm.size, -1)
        return np.unpackbits(table, axis=1, count=len(mine)).view(bool).T

    def _batches(self, missing: np.ndarray) -> Iterator[tuple[tuple[int, ...], list[int]]]:
        """Yields (ranks, block indices): about one message's worth of blocks that exactly these ranks lack."""
        by_ranks: dict[tuple[int, ...], list[int]] = {}
        for i in np.flatnonzero(missing.any(axis=1)).tolist():
            by_ranks.setdefault(tuple(np.flatnonzero(missing[i]).tolist()), []).append(i)
        for ranks, lacked in by_ranks.items():
            batch, size = [], 0
            for i in lacked:
                batch.append(i)
                size += self._blocks[i].nbytes
                if size >= _MESSAGE_BYTES or i == lacked[-1]:
                    yield ranks, batch
                    batch, size = [], 0

    def _receive_blocks(self, receiver: Receiver, batch: list[int], ranks: Sequence[int]) -> None:
        ends = np.cumsum([self._blocks[i].nbytes for i in batch])
        message = np.empty(ends[-1], np.uint8)
        self._relay(message, ranks)
        for i, content in zip(batch, np.split(message, ends[:-1]), strict=True):
            receiver.replace(i, content)

    def _relay(self, message: np.ndarray, ranks: Sequence[int]) -> None:
        """Passes the root's message along a chain of these ranks, so that each link carries it once."""
        comm, chain = self._comm, [self._root, *ranks]
        place = chain.index(comm.rank)
        if place:
            comm.recv(message, chain[place - 1], tag=TAG)
        if place < len(ranks):
            self._add_in_flight(comm.send(message, chain[place + 1], tag=TAG, wait=False), message.nbytes)
        self.nbytes += message.nbytes

    def _add_in_flight(self, work: Work, nbytes: int) -> None:
        self._drain(_IN_FLIGHT_BYTES)
        self._in_flight.append((work, nbytes))

    def _drain(self, limit: int) -> None:
        while sum(nbytes for _, nbytes in self._in_flight) > limit:
            self._in_flight.popleft()[0].wait()
