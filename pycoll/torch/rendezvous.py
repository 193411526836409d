"""Implements init_method="mpi://": ranks from mpirun connect to a store on rank 0, without needing MASTER_ADDR."""

import socket
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from datetime import timedelta
from typing import Any
from urllib.parse import urlparse

import torch.distributed as dist

from ..errors import TransportError
from ..runtime.bootstrap.arrivals import meet
from ..runtime.bootstrap.rendezvous import AloneRendezvous, MpiRendezvous, Rendezvous
from ..runtime.bootstrap.tcp_rendezvous import TcpRendezvous
from ..runtime.environment import conflicts, launcher
from ..runtime.environment.job import BY_RANK, find_job, launchers_id
from ..runtime.environment.mpi_fallback import fallback_job, why_no_mpi
from ..runtime.environment.settings import Settings


def meet_by_mpi(url: str, timeout: timedelta = timedelta(minutes=5), **settings: Any) -> Iterator[tuple[Any, int, int]]:
    """Yields the store, the rank and the size for init_method="mpi://".

    Collective over all processes that the launcher has started, whether it is MPI's or not.
    """
    if urlparse(url).netloc:
        raise TransportError(f"init_process_group: init_method is {url}, wanted mpi:// and nothing more")
    seconds = timeout.total_seconds()
    own = Settings.from_environment(seconds)
    conflicts.refuse_shared_rank()
    found = None if launcher.starting_mpi() else find_job()
    # In MPI, each of these ranks would be alone, or have its parent's rank.
    by_another = found is not None and (found.size > 1 or bool(launcher.inner_launcher()))
    if found and by_another and found.launcher == BY_RANK:  # torchrun's own store may have the port.
        yield from dist.rendezvous("env://", timeout=timeout)
    why = "" if by_another else why_no_mpi(own)
    if not (why or by_another):
        mpi = launcher.load_mpi()
        meet(lambda: launcher.initialize(mpi), seconds)
        rendezvous: Rendezvous = MpiRendezvous(mpi, mpi.world(), seconds)
        if rendezvous.size == 1:
            launcher.refuse_mpi_alone()
        hosts = [name.decode() for name in rendezvous.allgather(socket.gethostname().encode())]
        store = _store(rendezvous, hosts[0] if len(set(hosts)) > 1 else "localhost", timeout)
    elif (job := fallback_job(why)).size > 1:
        job = replace(job, id=own.job_id or job.id or launchers_id(job))
        with closing(TcpRendezvous(job, seconds, own.key, own.ports)) as rendezvous:
            store = _store(rendezvous, job.host, timeout)
    else:
        rendezvous = AloneRendezvous()
        store = _store(rendezvous, "localhost", timeout)
    yield store, rendezvous.rank, rendezvous.size
    raise RuntimeError("mpi://: ranks meet once")


def _store(rendezvous: Rendezvous, host: str, timeout: timedelta) -> Any:
    """Returns a TCPStore that rank 0 serves on `host`. Collective."""
    store = dist.TCPStore(host, 0, rendezvous.size, True, timeout, False) if rendezvous.rank == 0 else None
    port = int(rendezvous.allgather(str(store.port if store else 0).encode())[0])
    return store or dist.TCPStore(host, port, rendezvous.size, False, timeout, False)
