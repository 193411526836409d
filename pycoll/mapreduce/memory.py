"""A rank's memory budget: how much the process uses already, and how a job divides the rest."""

import os
import resource
from dataclasses import dataclass
from pathlib import Path

from .._records import Segments
from ..base import quantities
from ..errors import InvalidArgument

_DEFAULT_BUDGET = 1 << 30  # bytes that a job gets beside what the process has
_MIN_BUDGET = 16 << 20  # bytes that a job must be left
_MIN_BUFFER = 4 << 10


def parse_bytes(memory: int | str) -> int:
    """Returns the number of bytes in a value such as 256_000_000, "256MB" or "244MiB"."""
    try:
        return quantities.parse_bytes(str(memory))
    except ValueError as wanted:
        raise InvalidArgument(f"mapreduce: memory is {memory!r}, {wanted}") from None


def resident() -> int:
    """Returns this process's resident memory in bytes, or its peak if /proc is not available."""
    try:
        return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except OSError:
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024


@dataclass(frozen=True)
class Memory:
    """A job's memory budget of `left` bytes, beyond what the process used before, and its division into buffers."""

    left: int

    @staticmethod
    def of(budget: int | str | None, rank: int) -> Memory:
        if budget is None:
            return Memory(_DEFAULT_BUDGET)
        wanted, taken = parse_bytes(budget), resident()
        if wanted - taken < _MIN_BUDGET:
            raise InvalidArgument(
                f"mapreduce: rank {rank}: memory is {wanted} bytes, wanted at least {taken + _MIN_BUDGET}: the "
                f"process has {taken} already"
            )
        return Memory(wanted - taken)

    @property
    def block(self) -> int:
        """The bytes of input that are read at once. Two or three such blocks are in memory at a time."""
        return min(max(self.left // 64, 256 << 10), 4 << 20)

    @property
    def records(self) -> int:
        """The bytes of memory for the pairs that map emits, beyond which they spill to disk."""
        return self.left * 3 // 4 - 3 * self.block

    @property
    def record(self) -> int:
        """The maximum input bytes of one record, of which several copies exist while it is read."""
        return self.left // 8

    @property
    def sample(self) -> int:
        """The bytes for all ranks' sampled keys, from which the bounds of a range partition are chosen."""
        return self.left // 16

    def too_large(self, parts: list[list[Segments]], fold: str) -> bool:
        """Returns whether a merge of these sorted segments would take over half of the budget.

        A merge may hold each segment's largest record at once. The fold "set" is exempt, since the merged set would
        take the same bytes.
        """
        return fold != "set" and sum(s.largest for part in parts for s in part) > self.left // 2

    def round(self, ranks: int) -> int:
        """Returns the most bytes to send to each rank in one round of the shuffle."""
        return min(max(self.left // (8 * ranks), _MIN_BUFFER), 4 << 20)

    def buffer(self, files: int) -> int:
        """Returns the size of the read buffer for each of this many files."""
        return min(max(self.left // (4 * max(files, 1)), _MIN_BUFFER), 256 << 10)

    def too_many(self, files: int) -> bool:
        """Returns whether this many files are too many to read at once."""
        return files * _MIN_BUFFER > self.left // 4

    @property
    def rows(self) -> int:
        """The bytes of output that are written at once."""
        return min(max(self.left // 32, 256 << 10), 8 << 20)
