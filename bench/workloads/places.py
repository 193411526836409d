"""Where the ranks of each setting run."""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext

from harness.hosts import Hosts, missing

from .plan import SETTINGS


def obstacle(setting: str) -> str:
    """Why this machine cannot run the setting; empty if it can."""
    return missing() if SETTINGS[setting].hosts > 1 else ""


@contextmanager
def placement(setting: str, folder: str) -> Iterator[Callable[[int], None]]:
    """Gives the function that moves a fresh fork to its rank's host, and into `folder`."""
    plan = SETTINGS[setting]
    with Hosts(plan.hosts, plan.rate) if plan.hosts > 1 else nullcontext() as hosts:
        address, interface = (hosts.address(0), "eth0") if hosts else ("127.0.0.1", "lo")

        def place(rank: int) -> None:
            if hosts:
                hosts.enter(rank * plan.hosts // plan.ranks)
            os.chdir(folder)
            os.environ.update(MASTER_ADDR=address, GLOO_SOCKET_IFNAME=interface, PYCOLL_INTERFACE=interface)
            os.environ["PYCOLL_TRANSPORT"] = "shm" if setting == "shm" else "tcp"

        yield place
