"""Hosts as network namespaces, from tools/hosts."""

from typing import NoReturn

import firewall
import forks
from hosts import LAUNCHER, Hosts, missing

from pycoll.comm import world

__all__ = ["LAUNCHER", "Forks", "Hosts", "firewall", "missing"]


class Forks(forks.Forks):
    """Ranks do not inherit a world that an earlier test has made in this process."""

    def _run(self, rank: int) -> NoReturn:
        world._world = None
        super()._run(rank)
