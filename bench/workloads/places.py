"""Where the ranks of each setting run."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext

from harness.hosts import Hosts, missing

from .plan import RANKS


def obstacle(setting: str) -> str:
    """Why this machine cannot run the setting; empty if it can."""
    return missing() if setting == "hosts" else ""


@contextmanager
def placement(setting: str, folder: str) -> Iterator[Callable[[int], None]]:
    """Gives the function that moves a fresh fork to its rank's host, and into `folder`."""
    with Hosts(RANKS, "1gbit") if setting == "hosts" else nullcontext() as hosts:
        address, interface = (hosts.address(0), "eth0") if hosts else ("127.0.0.1", "lo")

        def place(rank: int) -> None:
            if hosts:
                hosts.enter(rank)
            os.chdir(folder)
            os.environ.update(MASTER_ADDR=address, GLOO_SOCKET_IFNAME=interface, PYCOLL_INTERFACE=interface)
            os.environ["PYCOLL_TRANSPORT"] = "shm" if setting == "shm" else "tcp"

        yield place
