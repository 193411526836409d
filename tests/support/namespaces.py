"""Hosts as network namespaces, from tools/hosts."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NoReturn

import firewall
import forks
from hosts import LAUNCHER, Hosts, Link, missing

from pycoll.comm import world

from .waiting import DEADLINE

__all__ = ["LAUNCHER", "Forks", "Hosts", "Link", "firewall", "missing", "run_on_hosts", "sent_by_host"]


class Forks(forks.Forks):
    """Ranks do not inherit a world that an earlier test has made in this process."""

    def _run(self, rank: int) -> NoReturn:
        world._world = None
        super()._run(rank)


def sent_by_host():
    interfaces = dict(line.split(":") for line in Path("/proc/self/net/dev").read_text().splitlines()[2:])
    return sum(int(counters.split()[8]) for name, counters in interfaces.items() if name.strip() != "lo")


def run_on_hosts(places: Sequence[int], body: Callable[[int], object], rate: str = "none") -> None:
    """Runs body(rank) on the host places[rank], which must succeed on all ranks."""
    with Hosts(max(places) + 1, rate) as hosts, Forks(hosts, places, body) as ranks:
        ended = ranks.wait(2 * DEADLINE)
    assert all(rank.returncode == 0 for rank in ended), "".join(rank.stdout + rank.stderr for rank in ended)
