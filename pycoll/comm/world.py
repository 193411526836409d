"""Creates the communicator of all ranks, and keeps its ranks equal to those of torch's default group."""

import hashlib
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from typing import Any, Literal, overload

from _pycoll_startup.torch import note_encryption

from ..base.arguments import check_name
from ..base.logger import log, set_rank
from ..errors import Error, InvalidArgument
from ..runtime.bootstrap.arrivals import meet as meet_by_mpi
from ..runtime.bootstrap.group import Group, make_group
from ..runtime.bootstrap.mpi_link import mpi_link
from ..runtime.bootstrap.redirect import UnderWay
from ..runtime.bootstrap.rendezvous import AloneRendezvous, MpiRendezvous, Rendezvous, TorchRendezvous
from ..runtime.bootstrap.store_rendezvous import at_default_store, at_environments_store
from ..runtime.bootstrap.tcp_link import is_encrypted
from ..runtime.bootstrap.tcp_rendezvous import TcpRendezvous
from ..runtime.environment import ancestors, conflicts, launcher, variables
from ..runtime.environment.job import BY_RANK, Job, find_job, job_at, launchers_id
from ..runtime.environment.rank_state import State, note, own_file
from ..runtime.environment.settings import Settings, transport_named, warn_of_unknown
from ..runtime.environment.variables import checked_seconds
from ..runtime.membership import former_members
from ..runtime.membership.join import enter
from ..runtime.membership.join_client import JobEnded
from ..runtime.security.key import Key
from .communicator import Communicator
from .continuing import ContinuingCommunicator

_RETRY_SECONDS = 5.0  # between two attempts at an address that another job uses
# Seconds that rank 0 listens at least, so that a running job on other machines can redirect it.
_MIN_LISTEN_SECONDS = 0.5

_world: Communicator | None = None
_continuing_world: ContinuingCommunicator | None = None  # The wrapper of _world for on_failure="continue".
_world_lock = threading.Lock()


class _WorldOrigin:
    """Records which of torch's default process groups the world communicator took its ranks and its timeout from."""

    def __init__(self, world: Communicator, timeout: float | None) -> None:
        self.lineage = weakref.ref(world._lineage)
        self.timeout = timeout  # The world's timeout is the program's own choice if it differs from this.
        self.group: weakref.ref[Any] | None = None  # The default group that the world stands for.
        self.is_compared = False  # All ranks have found that the two have the same processes in the same order.

    def follow(self, group: Any, *, is_compared: bool) -> None:
        self.group, self.is_compared = weakref.ref(_membership_token(group)), is_compared

    def follows(self, group: Any) -> bool:
        return group is not None and self.group is not None and self.group() is _membership_token(group)


_origin: _WorldOrigin | None = None


@overload
def init(
    timeout: float | None = None,
    transport: str | None = None,
    *,
    rank: int | None = None,
    size: int | None = None,
    address: str | None = None,
    wait: bool = True,
    on_failure: Literal["raise"] = "raise",
) -> Communicator: ...
@overload
def init(
    timeout: float | None = None,
    transport: str | None = None,
    *,
    rank: int | None = None,
    size: int | None = None,
    address: str | None = None,
    wait: bool = True,
    on_failure: Literal["continue"],
    on_members: Callable[[list[int]], object] | None = None,
) -> ContinuingCommunicator: ...
def init(
    timeout: float | None = None,
    transport: str | None = None,
    *,
    rank: int | None = None,
    size: int | None = None,
    address: str | None = None,
    wait: bool = True,
    on_failure: Literal["raise", "continue"] = "raise",
    on_members: Callable[[list[int]], object] | None = None,
) -> Communicator | ContinuingCommunicator:
    """Returns the communicator of all ranks, the same one on every call. The first call is collective.

    Detects how the process was started: by an MPI launcher (mpirun, srun), by torchrun, `pycoll run`, Slurm, Kubernetes
    or torch.multiprocessing (docs/reference/launching.md), or alone (one rank). If launchers are nested, the innermost
    one counts. Processes that the program has started itself take their ranks from torch.distributed's default group.
    If the default group is later replaced by a pycoll process group with other ranks, the next call is collective
    again, and returns a new communicator. The former communicator stays open for code that still holds it.

    timeout: seconds that an operation may make no progress (PYCOLL_TIMEOUT, or else 300, or the default group's timeout
    if that is longer).

    transport: "shm", "mpi", "tcp" or "auto" (shared memory on one node; between nodes MPI if that started the ranks,
    else TCP; PYCOLL_TRANSPORT).

    rank, size, address: for starting ranks yourself: this process's rank, the number of ranks, and the "host:port"
    where rank 0 listens until all have connected.

    The first call fixes the settings above; a later call with different ones raises InvalidArgument.

    on_failure: with "continue", this call returns a ContinuingCommunicator, on which the survivors of a failure finish
    interrupted reductions. :func:`pycoll.data.scale` then uses it by default. Optimizers have their own `on_failure`.

    on_members: called after each membership change with the survivors' member numbers.

    In a worker that a rank starts by multiprocessing's spawn or forkserver, a call at the top of the script returns an
    object with the rank's `rank` and `size`, which cannot communicate.

    With PYCOLL_JOIN="host:port" this process joins a running job: it waits for the members' next grow(). So does a
    lost rank that is started again with its old rank, size and address. With wait=False the call does not wait, and
    the process runs alone until its :class:`pycoll.Handover` joins the job.
    """
    global _continuing_world
    check_name("init", "on_failure", on_failure, ("raise", "continue"))
    if _world is None and address is None and "multiprocessing" in sys.modules:
        from .rank_workers import worker_view  # Other programs start without it.

        if view := worker_view():
            return view
    world = _init(timeout, transport, rank, size, address, wait)
    if on_failure == "raise":
        return world
    if _continuing_world is None or _continuing_world.current is not world:
        launcher.warn_of_fatal_losses()
        _continuing_world = ContinuingCommunicator(world, on_members)
    return _continuing_world


def continuing_or_plain_world() -> Communicator | ContinuingCommunicator:
    """Returns the result of init(on_failure="continue") if the program has made that call, and else that of init()."""
    world = init()
    return _continuing_world if _continuing_world is not None and _continuing_world.current is world else world


@contextmanager
def torchs_world() -> Iterator[Communicator]:
    """Yields the world communicator, for running a collective in place of one on torch's default group. Collective.

    The world is rebuilt if it predates torch's default group and has other ranks. Inside the block, it has that group's
    timeout, even a short one. A default group of only some of the launcher's ranks is ignored.
    """
    world = init()
    with _world_lock:
        group, origin = launcher.default_group(), _origin_of(world)
        fits = origin and group is not None and (origin.group or world.size in (1, group.size()))
        if origin and fits and not (origin.follows(group) and origin.is_compared):
            world = _renew_world(world, origin, group)
            origin = _origin_of(world)
    before = world.timeout
    if not (origin and origin.follows(group) and origin.timeout == before):
        yield world
        return
    world.timeout = launcher.timeout_of(group) or before
    try:
        yield world
    finally:
        with suppress(Error):  # It has been closed meanwhile.
            world.timeout = before


def _init(
    timeout: float | None, transport: str | None, rank: int | None, size: int | None, address: str | None, wait: bool
) -> Communicator:
    global _world
    with _world_lock:
        group = launcher.default_group()
        if _world is not None:
            _world = _world._lineage.current
        if _world is not None and not _world.closed:
            if origin := _origin_of(_world):
                _world = _follow_default_group(_world, origin, group, timeout)
            if timeout is not None and checked_seconds("timeout", timeout) != _world.timeout:
                raise InvalidArgument(
                    f"init: pycoll is already initialized with a timeout of {_world.timeout} s, wanted {timeout}; set "
                    "comm.timeout"
                )
            if transport and transport_named(transport) not in ("auto", _world._settings.transport):
                raise InvalidArgument(
                    f"init: pycoll is already initialized with transport {_world._settings.transport}, wanted "
                    f"{transport}"
                )
            if (rank, size) not in ((None, None), (_world.rank, _world.size)):
                raise InvalidArgument(f"init: this is rank {_world.rank} of {_world.size}, wanted {rank} of {size}")
            return _world
        settings = Settings.from_environment(timeout, transport)
        if rank is not None:
            set_rank(rank)
        log.debug("init: %s", replace(settings, rules=[]))
        if settings.join:
            _world = enter(settings, Communicator, wait)
        elif rank is None and size is None and address is None:
            is_default = timeout is None and not variables.text("PYCOLL_TIMEOUT")
            if is_default:
                settings = replace(settings, timeout=_default_timeout(group))
            count = launcher.worlds_from_torch
            _world = _make_world(settings, wait)
            has_met_there = launcher.worlds_from_torch > count
            _set_origin(_world, settings.timeout if is_default else None, group, is_compared=has_met_there)
            set_rank(_world.world_rank(_world.rank))
            conflicts.report_launchers(_world.rank, _world.size)
            conflicts.report_group(_world.rank, _world.size)
        elif rank is None or size is None or address is None:
            raise InvalidArgument("init: rank, size and address must be given together, or not at all")
        else:
            launched = os.environ.get("RANK"), os.environ.get("WORLD_SIZE")
            # The others have another launcher's key. A secure rank keeps its own, and is refused if that is so.
            if settings.key.is_drawn and launched != (str(rank), str(size)) and not settings.key.guard:
                settings = replace(settings, key=settings.key.with_secret_of(Key()))
            _world = _meet_at_rank_0(job_at(rank, size, address), settings, wait)
        set_rank(_world.world_rank(_world.rank))
        if is_encrypted(_world._roster.tcp_link):
            note_encryption()
        if _world.rank == 0 and not settings.join and any(_world._node_of):
            from ..runtime.environment.mpi_fallback import warn_of_slow_network  # Other ranks start without it.

            warn_of_slow_network(_world._settings, _world.transport)
        return _world


def warn_if_alone() -> None:
    """Warns if init() made a single-rank world before torch's default group, with more ranks, was created.

    An optimizer calls this when it finds that it has only one rank.
    """
    if _world is not None and _world.size == 1 and (origin := _origin_of(_world)) and not origin.group:
        conflicts.report_group(0, 1)


def _origin_of(world: Communicator) -> _WorldOrigin | None:
    return _origin if _origin and _origin.lineage() is world._lineage else None


def _set_origin(world: Communicator, timeout: float | None, group: Any, *, is_compared: bool) -> None:
    global _origin
    _origin = _WorldOrigin(world, timeout)
    if group is not None and group.size() == world.size:
        _origin.follow(group, is_compared=is_compared)


def _membership_token(group: Any) -> Any:
    """Returns an object whose identity stands for a process group's current ranks: its communicator, or else the group.

    A pycoll process group gets a new communicator in reconfigure().
    """
    return getattr(group, "communicator", group)


def _default_timeout(group: Any) -> float:
    return max(Settings.timeout, launcher.timeout_of(group) or 0)


def _follow_default_group(world: Communicator, origin: _WorldOrigin, group: Any, timeout: float | None) -> Communicator:
    """Returns the world communicator for torch's current default group, and rebuilds it if the ranks have changed.

    timeout: init()'s argument.
    """
    # One rank may call init() alone unless all can see that the ranks have changed. Another backend does not show that.
    if origin.group and isinstance(group_comm := _membership_token(group), Communicator) and not origin.follows(group):
        if _processes(group_comm) == _processes(world):
            origin.follow(group, is_compared=False)
        else:
            world = _renew_world(world, origin, group)
            origin = _origin_of(world) or origin
    elif not origin.group and launcher.torch_group():
        if world.size == 1 and ancestors.is_child_of_script():  # Only now can it see the others.
            world = _renew_world(world, origin, group)
            origin = _origin_of(world) or origin
        conflicts.report_group(world.rank, world.size)
    if origin.timeout == world.timeout:
        if timeout == Settings.timeout:
            world.timeout, origin.timeout = Settings.timeout, None
        elif timeout is None and origin.follows(group):
            world.timeout = origin.timeout = _default_timeout(group)
    return world


def _processes(comm: Communicator) -> list[tuple[str, tuple[int, ...]]]:
    """Returns the host name and the process identity of each rank.

    The world's list equals that of a later process group if both have the same ranks, and no rank has created another
    world in between.
    """
    return [(peer.host, peer.process) for peer in comm._roster.peers]


def _renew_world(old: Communicator, origin: _WorldOrigin, group: Any) -> Communicator:
    """Returns the world `old` if it is usable and has the ranks of `group`, else a new world.

    Collective over `group`.
    """
    global _world
    is_default = origin.timeout == old.timeout
    timeout = _default_timeout(group) if is_default else old.timeout
    world = _meet_in_group(Settings.from_environment(timeout, old._settings.transport), old)
    if world is old:
        origin.follow(group, is_compared=True)
        if is_default:
            old.timeout = origin.timeout = timeout
        return old
    # The digests show which ranks have the weights of these copies, so the others still get only patches.
    world._lineage.weight_senders, old._lineage.weight_senders = old._lineage.weight_senders, {}
    _world = world
    _set_origin(world, timeout if is_default else None, group, is_compared=True)
    set_rank(world.rank)
    return world


def _meet_in_group(settings: Settings, old: Communicator | None = None) -> Communicator:
    """Creates a world communicator from the ranks of torch's default group.

    Returns `old` instead if every rank has that same working communicator, with the same rank and size as in the group.
    """
    rendezvous: Rendezvous = AloneRendezvous()
    if dist := launcher.torch_group():
        has_store = dist.get_backend() != "mpi"
        rendezvous = at_default_store(dist, settings.timeout) if has_store else TorchRendezvous(dist)
    name = b""
    if old and not old.failed and (old.rank, old.size) == (rendezvous.rank, rendezvous.size):
        name = hashlib.sha256(repr(_processes(old)).encode()).digest()
    if set(rendezvous.allgather(name)) == {name} and name and old:
        return old
    if rendezvous.rank == 0 and not old:
        warn_of_unknown()
    launcher.worlds_from_torch += 1
    group = _make_group(rendezvous, settings)
    del rendezvous  # It must close before the constructor's barrier, or a rank could mistake it for the next world's.
    return Communicator(group)


def _meet_at_rank_0(job: Job, settings: Settings, wait: bool) -> Communicator:
    """Creates the world at rank 0's address, or joins the running job if only this rank was restarted."""
    # Only ranks of one `pycoll run` have the key that it drew.
    job = replace(job, id="pycoll run" if settings.key.is_drawn else settings.job_id or job.id or launchers_id(job))
    until, directions, linger = time.monotonic() + settings.timeout, None, 0.0
    if not own_file("join"):  # `pycoll run` says where to join
        settings = replace(settings, job=job)
        directions = former_members.find(job, settings.key, settings.timeout / 2)
        linger = 0.0 if settings.key.is_drawn else _MIN_LISTEN_SECONDS
    while True:
        if directions:
            log.warning("init: the job at %s:%d is already running, so rank %d joins it", job.host, job.port, job.rank)
            joining = replace(settings, join=tuple(directions.addresses), directed=wait, key=replace(settings.key))
            try:
                return enter(joining, Communicator, wait)
            except JobEnded as ended:  # This rank is one of the next job, then.
                log.warning("%s", ended)
        try:
            # It must close before the constructor's barrier, or a rank could mistake it for the next world's.
            with closing(TcpRendezvous(job, settings.timeout, settings.key, settings.ports, linger)) as rendezvous:
                group = (_make_group if job.launcher == BY_RANK else make_group)(rendezvous, settings)
            return Communicator(group)
        except UnderWay as under_way:
            if time.monotonic() > until:
                raise
            directions = under_way.directions if under_way.directions.are_for(job.rank) else None
            if not directions:
                log.warning("%s", under_way)
                time.sleep(min(_RETRY_SECONDS, settings.timeout / 4))  # the members may not have missed this rank yet


def _make_group(rendezvous: Rendezvous, settings: Settings) -> Group:
    """Creates the Group after a rendezvous that did not use MPI.

    If the ranks run in MPI tasks, MPI may carry the data.
    """
    return make_group(rendezvous, settings, mpi_link(rendezvous, settings) if launcher.inner_launcher() else None)


def _make_world(settings: Settings, wait: bool) -> Communicator:
    if launcher.group_is_innermost():
        return _meet_in_group(settings)
    conflicts.refuse_shared_rank()
    job, is_nested = find_job(), launcher.inner_launcher()
    if is_nested and job and job.launcher != BY_RANK:
        job = None  # These are the variables of a Slurm job around the MPI's launcher.
    several = job is not None and job.size > 1
    # A library that imports mpi4py does not make ranks that torchrun started into MPI's.
    if launcher.starting_mpi() or (launcher.mpi4py_initialized() and not several and not is_nested):
        from ..runtime.environment.mpi_fallback import (  # Other launchers' ranks start without it.
            fallback_job,
            why_no_mpi,
        )

        if not (why := why_no_mpi(settings)):
            return _make_mpi_world(settings)
        if not launcher.torch_group():
            job = fallback_job(why)
            several = job.size > 1
            if not several:  # An mpirun of one rank overrules the variables of a larger allocation.
                warn_of_unknown()
                return Communicator(make_group(AloneRendezvous(), settings))
    if several and launcher.has_store():
        rendezvous: Rendezvous = at_environments_store(settings.timeout)
    elif launcher.torch_group():
        return _meet_in_group(settings)
    elif several:
        assert job is not None
        if job.rank == 0:
            warn_of_unknown()
        return _meet_at_rank_0(job, settings, wait)
    else:
        if not is_nested:
            launcher.refuse_to_be_alone()
        rendezvous = AloneRendezvous()
    if rendezvous.rank == 0:
        warn_of_unknown()
    group = _make_group(rendezvous, settings)
    # The rendezvous must close before the constructor's barrier, or a rank could mistake it for the next world's.
    del rendezvous
    return Communicator(group)


def _make_mpi_world(settings: Settings) -> Communicator:
    mpi = launcher.load_mpi()
    note(State.BEGINNING)

    def start() -> Group:
        link = launcher.world_link(mpi, settings)
        if link.size == 1:
            launcher.refuse_mpi_alone()
        if link.rank == 0:
            warn_of_unknown()
        return make_group(MpiRendezvous(mpi, link.handle, settings.timeout), settings, link)

    return Communicator(meet_by_mpi(start, settings.timeout), mpi.world())
