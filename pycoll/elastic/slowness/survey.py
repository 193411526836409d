"""Measures all links between ranks for `pycoll check` and the doctor, and repeats the measurements of outliers."""

import math
from collections.abc import Callable, Collection
from itertools import chain

from ...comm import Communicator
from .links import Effort, Link, Pair, measure
from .odd_links import SHORT, OddLink

REPEATS = 4  # over outliers; the best result counts, since others may use the machine or the network too
# The time of a pass over all links is divided among its rounds, but a round never gets less than the minimum.
_MIN_ROUND_SECONDS, _MAX_PASS_SECONDS = 0.02, 10.0
_MAX_SECONDS_PER_DIRECTION = 15.0  # at most. Over a round trip of 300 ms, TCP needs several seconds to show a rate.
_TOLERANCE = 0.1  # Two measurements that differ by less show the link itself, and not other traffic.

Judge = Callable[[Collection[Link]], list[OddLink]]


def survey(comm: Communicator, rounds: list[list[Pair]], seconds: float, judge: Judge) -> tuple[list[Link], list[str]]:
    """Measures all links, and returns each link's best measurements and a message for each outlier. Collective.

    The result is the same on all ranks. Outliers are measured again, for longer, until two measurements agree, in at
    most REPEATS passes.

    rounds: for each round, the pairs of ranks that are measured at the same time.
    seconds: the approximate time of a round in the first pass.
    judge: returns the outliers among the links.
    """
    best: dict[Pair, Link] = {}
    repeated: set[Pair] = set()
    left = rounds
    for attempt in range(REPEATS):
        effort = Effort(
            min(seconds * 2**attempt, max(_MIN_ROUND_SECONDS, _MAX_PASS_SECONDS / max(1, len(left)))),
            _MAX_SECONDS_PER_DIRECTION,
        )
        for link in measure(comm, left, effort):
            pair = link.a, link.b
            if pair in best and _are_close(link, best[pair]):
                repeated.add(pair)
            best[pair] = link.best(best.get(pair, link))
        odd = judge(best.values())
        again = set(chain.from_iterable(each.pairs for each in odd)) - repeated
        left = [pairs for pairs in ([pair for pair in pairs if pair in again] for pairs in rounds) if pairs]
        if not left:
            break
    return list(best.values()), [each.sentence for each in odd]


def _are_close(one: Link, other: Link) -> bool:
    return (
        math.isclose(one.latency, other.latency, rel_tol=_TOLERANCE, abs_tol=SHORT)
        and math.isclose(one.there, other.there, rel_tol=_TOLERANCE)
        and math.isclose(one.back, other.back, rel_tol=_TOLERANCE)
    )
