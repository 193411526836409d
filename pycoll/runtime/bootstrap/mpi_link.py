"""Sets up MPI as the data transport for ranks whose rendezvous did not use MPI."""

import os
from typing import Any

from ..environment import ancestors, launcher, mpi_task
from ..environment.settings import Settings
from .rendezvous import Rendezvous


def mpi_link(rendezvous: Rendezvous, settings: Settings, name: str = "") -> Any | None:
    """Returns an _mpi.Link that connects these ranks, or None if MPI cannot be used. Collective over the rendezvous.

    It is the link of MPI_COMM_WORLD, unless that link does not exist yet and these are only some of MPI's ranks. The
    result is None if MPI cannot be loaded, or if the processes do not each have their own MPI rank.
    name: the group's name, from which the tag for creating its MPI communicator is derived.
    """
    if not launcher.mpi_launcher():
        return None
    from ..environment.mpi_fallback import why_no_mpi  # Other launchers' ranks start without it.

    tasks, group = launcher.mpi_size(), launcher.default_group()
    if tasks and max(rendezvous.size, group.size() if group is not None else 0) > tasks:
        return None
    if launcher.has_world_link():
        return launcher.world_link(launcher.load_mpi(), settings)
    is_nested = launcher.inner_launcher() or ancestors.is_child_of_script()
    if not (_has_one_rank_per_task(rendezvous, settings) if is_nested else launcher.starting_mpi()) or why_no_mpi(
        settings
    ):
        return None
    mpi = launcher.load_mpi()
    rendezvous.allgather(b"")  # Unlike MPI, this barrier raises if a rank does not arrive.
    mpi_task.mark_used()
    launcher.initialize(mpi)
    world = mpi.world()
    own, size = mpi.rank_and_size(world)
    if rendezvous.size == size:
        return launcher.world_link(mpi, settings)
    ranks = [int(rank) for rank in rendezvous.allgather(str(own).encode())]
    handle = mpi.create_group(world, ranks, sum(name.encode()) % 32000, settings.timeout)
    link = launcher.link_of(mpi, handle, settings)
    mpi.release(handle)
    return link


def _has_one_rank_per_task(rendezvous: Rendezvous, settings: Settings) -> bool:
    """Whether each task of one MPI job has exactly one of these ranks, and all ranks can use MPI. Collective.

    It is for ranks that a nested launcher started, such as torchrun under mpirun.
    """
    is_wanted = settings.transport == "mpi" or launcher.is_mpi_running()
    if rendezvous.size != launcher.mpi_size() or (rendezvous.size == 1 and not is_wanted):
        return False
    job = os.environ.get("PMIX_NAMESPACE", "")
    own = f"{job} {launcher.mpi_rank()}" if is_wanted or mpi_task.can_start_mpi(settings.transport) else ""
    return set(rendezvous.allgather(own.encode())) == {f"{job} {rank}".encode() for rank in range(rendezvous.size)}
