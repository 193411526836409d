"""Which ranks must continue, by docs/reference/failures.md. It shares no code with pycoll."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import combinations, permutations


@dataclass(frozen=True)
class Damage:
    """What is wrong with processes and network from a moment on."""

    since: float
    dead: frozenset[int] = frozenset()
    stopped: frozenset[int] = frozenset()
    cuts: frozenset[tuple[int, int]] = frozenset()  # What the first host sends to the second is blocked.
    fin_lost: frozenset[int] = frozenset()  # Only a rank on the same host is sure to have proof of these deaths.
    died_stopped: frozenset[int] = frozenset()  # These may count as unresponsive even on their own host.

    @property
    def whole(self) -> bool:
        """Whether all that live hear each other."""
        return not self.cuts and not self.stopped


def quorums(members: Sequence[int], places: Sequence[int], damage: Damage) -> list[list[int]]:
    """The sets of members that may go on, and to which none can be added.

    members: processes, in the order of their ranks. places: the host of each process.
    Ranks of one host always reach each other, so it is enough to try every subset of hosts.
    """

    def connected(hosts: Iterable[int]) -> bool:
        return damage.cuts.isdisjoint(permutations(hosts, 2))

    def proven_dead(process: int, hosts: Sequence[int]) -> bool:
        if process not in damage.dead - damage.died_stopped:
            return False
        return places[process] in hosts or (process not in damage.fin_lost and connected([*hosts, places[process]]))

    running = [each for each in members if each not in damage.dead | damage.stopped]
    occupied = sorted({places[each] for each in running})
    found: list[list[int]] = []
    for count in range(len(occupied), 0, -1):
        for hosts in filter(connected, combinations(occupied, count)):
            some = [each for each in running if places[each] in hosts]
            majority = 2 * len(some) + (members[0] in some) > len(members)
            others_dead = all(proven_dead(each, hosts) for each in members if each not in some)
            if (majority or others_dead) and not any(set(some) < set(larger) for larger in found):
                found.append(some)
    return found
