"""What workers and servers say to each other."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from ..codec import decode


@dataclass(frozen=True)
class Entry:
    """Rows of a piece (all where None) on their way: float32 numbers as they are, or what a codec made of them, uint8.

    Numbers may be in the memory of a gradient or a parameter, whose next change they would follow.
    """

    piece: int
    rows: np.ndarray | None
    wire: np.ndarray

    @property
    def encoded(self) -> bool:
        """True if a codec made the wire."""
        return self.wire.dtype == np.uint8

    def numbers(self) -> np.ndarray:
        """float32; those of a wire that is not encoded in place."""
        return decode(self.wire) if self.encoded else self.wire

    def copy(self) -> Entry:
        """The same in memory of its own."""
        return self if self.encoded else replace(self, wire=self.wire.copy())

    def outline(self) -> Entry:
        """The same without numbers that can be read again."""
        return self if self.encoded else replace(self, wire=np.empty(0, np.float32))


@dataclass(frozen=True)
class Loaded:
    """A piece as a checkpoint has it: float32 numbers, and the optimizer's state."""

    piece: int
    numbers: np.ndarray
    state: dict[str, Any]


@dataclass
class Request:
    """What a worker asks of a server; the parts are done in this order."""

    options: list[dict[str, Any]] | None = None  # of the optimizer's groups
    edits: list[tuple[Entry, str]] | None = None  # pieces that the script wrote to, and the type they were pulled in
    push: list[Entry] | None = None
    tables: list[int] = field(default_factory=list)  # parameters pushed by rows, also if none lies in a piece
    pull: list[tuple[int, np.ndarray | None]] | None = None  # pieces and rows
    base: int = 0  # version that the pushed gradients were computed from
    leave: bool = False  # the worker has made its last push
    buffers: dict[str, Any] | None = None  # its model's, when it leaves
    final: list[int] | None = None  # pieces that a rank reads as the server has them, after its last push if any
    release: bool = False  # that rank has read all that it wants
    state: bool = False  # asks for the optimizer's state
    exact: list[int] = field(default_factory=list)  # pieces whose numbers are asked for as the server has them
    load: list[Loaded] | None = None  # of all of a server's pieces; waits until all workers ask to load
    shard: int = 0  # that it is about
    number: int = 0  # of this worker's requests, from 1 on, where they may come twice

    def copy(self) -> Request:
        """For a dispatcher in the same process, which takes it apart."""
        return replace(self)


def rates_of(groups: Sequence[Mapping[str, Any]]) -> list[float]:
    """The learning rate of each parameter group, or 0 if it has none."""
    return [float(group.get("lr") or 0) for group in groups]


@dataclass(frozen=True)
class Forwarded:
    """A request that another server answers, on its way to the one that has the copy of the shard."""

    worker: int
    request: Request


@dataclass(frozen=True)
class Stored:
    """That such a request has arrived."""

    shard: int
    worker: int
    number: int


@dataclass
class Reply:
    """What a server answers."""

    version: int
    shard: int = 0
    entries: list[Entry] = field(default_factory=list)
    state: dict[int, dict[str, Any]] | None = None
    options: list[dict[str, Any]] = field(default_factory=list)  # with it, the state in the optimizer's groups
    rates: list[float] | None = None  # the learning rates in force, where each push is an update
    working: list[int] = field(default_factory=list)  # the workers from which updates may follow
    buffers: dict[str, Any] | None = None  # of the worker that has pushed last
