"""The messages between workers and servers."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from ..codec import decode


@dataclass(frozen=True)
class Entry:
    """A message's gradient or parameter values for one Piece (a range of a parameter's rows).

    piece: the Piece's index.
    rows: the row numbers within the piece, or None for all.
    wire: the values as float32, or a codec's output as uint8. Unencoded values may share the memory of a gradient or a
        parameter, and then change with it.
    """

    piece: int
    rows: np.ndarray | None
    wire: np.ndarray

    @property
    def encoded(self) -> bool:
        """Whether `wire` is a codec's output."""
        return self.wire.dtype == np.uint8

    def numbers(self) -> np.ndarray:
        """Returns the values as float32, without a copy if they are not encoded."""
        return decode(self.wire) if self.encoded else self.wire

    def copy(self) -> Entry:
        """Returns an equal entry that shares no memory with a gradient or a parameter."""
        return self if self.encoded else replace(self, wire=self.wire.copy())

    def outline(self) -> Entry:
        """Returns the entry without its values if they are unencoded, since those can be read from the shard again.

        An encoded entry is returned unchanged.
        """
        return self if self.encoded else replace(self, wire=np.empty(0, np.float32))


@dataclass(frozen=True)
class Loaded:
    """The float32 values and optimizer state of one Piece (a range of a parameter's rows), loaded from a checkpoint."""

    piece: int
    numbers: np.ndarray
    state: dict[str, Any]


@dataclass
class Request:
    """A worker's request to a server, which handles its parts in the order of the fields."""

    options: list[dict[str, Any]] | None = None  # of the optimizer's groups
    edits: list[tuple[Entry, str]] | None = None  # pieces that the script wrote to, and the type they were pulled in
    push: list[Entry] | None = None
    tables: list[int] = field(default_factory=list)  # parameters pushed by rows, also if none lies in a piece
    pull: list[tuple[int, np.ndarray | None]] | None = None  # pieces and rows
    base: int = 0  # version that the pushed gradients were computed from
    leave: bool = False  # the worker has made its last push
    buffers: dict[str, Any] | None = None  # the buffers of the worker's model, when it leaves
    final: list[int] | None = None  # pieces that a rank reads as the server has them, after its last push if any
    release: bool = False  # that rank has read all that it wants
    state: bool = False  # asks for the optimizer's state
    exact: list[int] = field(default_factory=list)  # pieces whose numbers are asked for as the server has them
    load: list[Loaded] | None = None  # of all of a server's pieces; waits until all workers ask to load
    shard: int = 0  # the shard that it addresses
    number: int = 0  # this worker's sequence number, from 1, if requests may arrive twice

    def copy(self) -> Request:
        """Returns a shallow copy for a dispatcher in the same process, which clears the fields that it has handled."""
        return replace(self)


def rates_of(groups: Sequence[Mapping[str, Any]]) -> list[float]:
    """Returns the learning rate of each parameter group, or 0 if it has none."""
    return [float(group.get("lr") or 0) for group in groups]


@dataclass(frozen=True)
class Forwarded:
    """A request that a shard's primary server answers, and forwards to the shard's backup."""

    worker: int
    request: Request


@dataclass(frozen=True)
class Stored:
    """A backup's acknowledgement that a forwarded request has arrived."""

    shard: int
    worker: int
    number: int


@dataclass
class Reply:
    """A server's answer to a Request."""

    version: int
    shard: int = 0
    entries: list[Entry] = field(default_factory=list)
    state: dict[int, dict[str, Any]] | None = None
    options: list[dict[str, Any]] = field(default_factory=list)  # with `state`: what the optimizer's groups keep
    rates: list[float] | None = None  # the learning rates in force, where each push is an update
    working: list[int] = field(default_factory=list)  # the workers from which updates may follow
    buffers: dict[str, Any] | None = None  # of the worker that has pushed last
