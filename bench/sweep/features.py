"""What a feature of the sweep is, and how its ranks time it."""

import statistics
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any, NamedTuple

from harness.turns import slowest_in_turns

from pycoll import Communicator

type Act = Callable[[], object]
#: It takes the size, and gives pycoll's act and the peer's. It checks their results when they have run.
type Acts = Callable[[Communicator, int], Iterator[tuple[Act, Act]]]

SECONDS, LEAST_TURNS, MOST_TURNS = 1.5, 3, 200  # of both acts at one size


class Feature(NamedTuple):
    """unit: what the sizes count. is_bound: the peer does only a part of the work, so no ratio can exceed 1."""

    name: str
    peer: str
    unit: str
    sizes: tuple[int, ...]
    acts: Callable[[Communicator, int], AbstractContextManager[tuple[Act, Act]]]
    is_bound: bool = False


def feature(name: str, peer: str, unit: str, sizes: tuple[int, ...], acts: Acts, *, is_bound: bool = False) -> Feature:
    return Feature(name, peer, unit, sizes, contextmanager(acts), is_bound)


def require(is_right: object, what: str) -> None:
    if not is_right:
        raise RuntimeError(f"{what} is wrong")


def row_of(name: str, peer: str, unit: str, size: int, own: float, theirs: float, **more: Any) -> dict[str, Any]:
    """A result. own, theirs: seconds."""
    return {"feature": name, "peer": peer, "unit": unit, "size": size, "seconds": own, "peer_seconds": theirs, **more}


def measure(comm: Communicator, each: Feature, size: int) -> dict[str, Any]:
    """The medians of the slowest rank's times, in turns. Collective."""
    with each.acts(comm, size) as pair:
        acts = dict(enumerate(pair))
        first = sum(times[0] for times in slowest_in_turns(comm, acts, 1, warmup=1).values())
        turns = min(max(int(SECONDS / first), LEAST_TURNS), MOST_TURNS)
        own, theirs = map(statistics.median, slowest_in_turns(comm, acts, turns, rotate=True).values())
    return row_of(each.name, each.peer, each.unit, size, own, theirs, is_bound=each.is_bound)
