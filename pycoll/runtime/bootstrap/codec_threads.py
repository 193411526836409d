"""How many threads a rank's codecs use: one for each core that is its own."""

from collections import Counter
from collections.abc import Sequence
from fractions import Fraction
from typing import NamedTuple

from ... import _core
from ..environment.cgroup import Quotas

_MOST = 4  # More would mostly wait for memory.
_fewest = _MOST  # A subgroup sees only some of a machine's ranks, so the most crowded group counts.


class Allowance(NamedTuple):
    """What one rank may use. cores: the mask of its affinity."""

    cores: int
    quotas: Quotas


def own_cores(own: Allowance, machine: Sequence[Allowance]) -> int:
    """Cores and CPU quotas are divided evenly among the ranks that have them. machine: its ranks, with this one."""
    masks = Counter(each.cores for each in machine)
    cores = (core for core in range(own.cores.bit_length()) if own.cores >> core & 1)
    share = sum(Fraction(1, sum(ranks for mask, ranks in masks.items() if mask >> core & 1)) for core in cores)
    members = Counter(cgroup for each in machine for cgroup, _ in each.quotas)
    return min([int(share), *(int(cpus / members[cgroup]) for cgroup, cpus in own.quotas)])


def set_codec_threads(setting: int, own: Allowance, machine: Sequence[Allowance]) -> None:
    """Called for each new group. setting: PYCOLL_CODEC_THREADS, or 0."""
    global _fewest
    if _fewest > 1:
        _fewest = min(_fewest, own_cores(own, machine))
    _core.set_codec_threads(setting or max(_fewest, 1))
