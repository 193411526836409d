"""Measures all links for `pycoll check` and the doctor, and those that seem odd again."""

import math
from collections.abc import Callable, Collection
from itertools import chain

from ...comm import Communicator
from .links import Effort, Link, Pair, measure
from .odd_links import SHORT, OddLink

LOOKS = 4  # at what seems odd; the best counts, since others may use the machine or the network too
_LEAST, _MOST = 0.02, 10.0  # seconds for a round of near links, and for a look at all; many rounds take _LEAST each
_LIMIT = 15.0  # seconds for one direction. Over a round trip of 300 ms, TCP needs several to show a rate.
_CLOSE = 0.1  # Two measurements that differ by less show the link itself, and not other traffic.

Judge = Callable[[Collection[Link]], list[OddLink]]


def survey(comm: Communicator, rounds: list[list[Pair]], seconds: float, judge: Judge) -> tuple[list[Link], list[str]]:
    """Each link's best figures, and sentences on what is odd, the same on all ranks. Collective.

    Links that seem odd are measured again, for longer, until a result repeats. seconds: for the first round, about.
    """
    best: dict[Pair, Link] = {}
    repeated: set[Pair] = set()
    left = rounds
    for look in range(LOOKS):
        effort = Effort(min(seconds * 2**look, max(_LEAST, _MOST / max(1, len(left)))), _LIMIT)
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
        math.isclose(one.latency, other.latency, rel_tol=_CLOSE, abs_tol=SHORT)
        and math.isclose(one.there, other.there, rel_tol=_CLOSE)
        and math.isclose(one.back, other.back, rel_tol=_CLOSE)
    )
