"""init_method="mpi://": ranks that mpirun started meet at a store of rank 0, without settings in the environment."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from datetime import timedelta
from typing import Any
from urllib.parse import urlparse

import torch.distributed as dist

from ..bootstrap.arrivals import meet
from ..bootstrap.rendezvous import MpiRendezvous
from ..environment import launcher
from ..errors import TransportError


def meet_by_mpi(url: str, timeout: timedelta = timedelta(minutes=5), **settings: Any) -> Iterator[tuple[Any, int, int]]:
    """Collective over all that mpirun started."""
    if urlparse(url).netloc:
        raise TransportError(f"init_process_group: init_method is {url}, wanted mpi:// and nothing more")
    mpi = launcher.load_mpi()
    meet(lambda: launcher.initialize(mpi), timeout.total_seconds())
    rendezvous = MpiRendezvous(mpi, mpi.world(), timeout.total_seconds())
    hosts = [name.decode() for name in rendezvous.allgather(socket.gethostname().encode())]
    host = hosts[0] if len(set(hosts)) > 1 else "localhost"
    store = dist.TCPStore(host, 0, rendezvous.size, True, timeout, False) if rendezvous.rank == 0 else None
    port = int(rendezvous.allgather(str(store.port if store else 0).encode())[0])
    yield store or dist.TCPStore(host, port, rendezvous.size, False, timeout, False), rendezvous.rank, rendezvous.size
    raise RuntimeError("mpi://: ranks meet once")
