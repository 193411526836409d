"""Chooses how many threads a rank's codecs use: one for each core that the rank does not share."""

from collections import Counter
from collections.abc import Sequence
from fractions import Fraction
from typing import NamedTuple

from ... import _core
from ..environment.cgroup import Quotas

_MOST_THREADS = 4  # More would mostly wait for memory.
_fewest_cores = _MOST_THREADS  # A subgroup sees only some of a machine's ranks, so the most crowded group counts.


class Allowance(NamedTuple):
    """The CPU resources that one rank may use. cores: its affinity bit mask. quotas: its cgroups' CPU quotas."""

    cores: int
    quotas: Quotas


def own_cores(own: Allowance, machine: Sequence[Allowance]) -> int:
    """Returns this rank's share of the cores, if each core and CPU quota is divided evenly among the ranks using it.

    machine: the allowances of all ranks on the machine, including this one.
    """
    masks = Counter(each.cores for each in machine)
    cores = (core for core in range(own.cores.bit_length()) if own.cores >> core & 1)
    share = sum(Fraction(1, sum(ranks for mask, ranks in masks.items() if mask >> core & 1)) for core in cores)
    members = Counter(cgroup for each in machine for cgroup, _ in each.quotas)
    return min([int(share), *(int(cpus / members[cgroup]) for cgroup, cpus in own.quotas)])


def set_codec_threads(setting: int, own: Allowance, machine: Sequence[Allowance]) -> None:
    """Updates the number of codec threads for a new group. setting: PYCOLL_CODEC_THREADS, or 0."""
    global _fewest_cores
    if _fewest_cores > 1:
        _fewest_cores = min(_fewest_cores, own_cores(own, machine))
    _core.set_codec_threads(setting or max(_fewest_cores, 1))
