"""The memory of a rank: what of it is taken, and how a job divides the rest."""

import os
import resource
from dataclasses import dataclass
from pathlib import Path

from .._records import Segments
from ..base import quantities
from ..errors import InvalidArgument

_DEFAULT = 1 << 30  # bytes that a job gets beside what the process has
_LEAST = 16 << 20  # bytes that a job must be left
_LEAST_BUFFER = 4 << 10


def parse_bytes(memory: int | str) -> int:
    """Bytes of 256_000_000, "256MB" or "244MiB"."""
    try:
        return quantities.parse_bytes(str(memory))
    except ValueError as wanted:
        raise InvalidArgument(f"mapreduce: memory is {memory!r}, {wanted}") from None


def resident() -> int:
    """Bytes of memory that this process has now; the most that it ever had where /proc is hidden."""
    try:
        return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except OSError:
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024


@dataclass(frozen=True)
class Memory:
    """What a job may use beside what the process had before it: `left` bytes."""

    left: int

    @staticmethod
    def of(budget: int | str | None, rank: int) -> Memory:
        if budget is None:
            return Memory(_DEFAULT)
        wanted, taken = parse_bytes(budget), resident()
        if wanted - taken < _LEAST:
            raise InvalidArgument(
                f"mapreduce: rank {rank}: memory is {wanted} bytes, wanted at least {taken + _LEAST}: the process has "
                f"{taken} already"
            )
        return Memory(wanted - taken)

    @property
    def block(self) -> int:
        """Bytes of input read at once. Two or three are there at a time."""
        return min(max(self.left // 64, 256 << 10), 4 << 20)

    @property
    def records(self) -> int:
        """Bytes for what map emits."""
        return self.left * 3 // 4 - 3 * self.block

    @property
    def record(self) -> int:
        """Bytes of input that one record may have: it is there several times while it is read."""
        return self.left // 8

    @property
    def sample(self) -> int:
        """Bytes of the keys of all ranks that ranges are chosen by."""
        return self.left // 16

    def too_large(self, parts: list[list[Segments]], fold: str) -> bool:
        """Whether the large records of so many segments do not fit beside each other, one of each.

        Sets are the exception: merged they have the same bytes.
        """
        return fold != "set" and sum(s.largest for part in parts for s in part) > self.left // 2

    def round(self, ranks: int) -> int:
        """Bytes sent to each rank in a round."""
        return min(max(self.left // (8 * ranks), _LEAST_BUFFER), 4 << 20)

    def buffer(self, files: int) -> int:
        """Bytes read at once of each of so many files."""
        return min(max(self.left // (4 * max(files, 1)), _LEAST_BUFFER), 256 << 10)

    def too_many(self, files: int) -> bool:
        """Whether so many files cannot be read at once."""
        return files * _LEAST_BUFFER > self.left // 4

    @property
    def rows(self) -> int:
        """Bytes of output written at once."""
        return min(max(self.left // 32, 256 << 10), 8 << 20)
