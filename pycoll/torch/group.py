"""The process group: one communicator, with the methods that torch needs besides the collectives."""

import _thread
import threading
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from _pycoll_startup.plaintext import is_nccl
from _pycoll_startup.state import KEEP_NCCL, LAUNCHER, gloo_replaced_by

from ..comm import Communicator
from ..comm.closing import await_collectives
from ..comm.internal import abort, await_idle, move_as_bytes
from ..comm.lifetime import destroyed, live_as_group
from ..errors import Timeout
from ..runtime.bootstrap import group as bootstrap
from ..runtime.bootstrap.mpi_link import mpi_link
from ..runtime.bootstrap.store_rendezvous import rendezvous_for
from ..runtime.environment import nccl, variables
from ..runtime.environment.settings import Settings
from ..runtime.torch_internals.dynamo import not_compiled, on_methods
from ..runtime.torch_internals.frames import (
    called_by_destroy,
    called_by_flight_recorder,
    called_by_sharded_tensor,
    destroy_interrupts_call,
)
from ..runtime.torch_internals.gloo_backend import BackendView
from ..runtime.torch_internals.held_by_cpp import can_count, keep
from .monitored_barrier import monitored_barrier
from .order import CallOrder
from .plain import PlainCalls
from .work import as_seconds

# Destroying a group gives its operations this long, since the process may end without exit handlers.
_DESTROY_GRACE_SECONDS = 0.25


@on_methods(not_compiled)
class ProcessGroup(PlainCalls, dist.ProcessGroup):
    """A torch process group that runs over pycoll. Created by dist.init_process_group("pycoll") and dist.new_group().

    session: an ID that is unique among all past and future groups. It prefixes this group's keys in the store.
    """

    #: The script's device_id. It is not the bound device, with which torch would split the group to make a DeviceMesh.
    device_id: torch.device | None = None
    _is_destroyed = False

    def __init__(self, store: Any, session: str, comm: Communicator, name: str = "") -> None:
        dist.ProcessGroup.__init__(self, comm.rank, comm.size)
        self._name, self._description = name, "undefined"
        self._adopt(store, session, comm)

    def _adopt(self, store: Any, session: str, comm: Communicator) -> None:
        self._comm, self._store = comm, dist.PrefixStore(session, store)
        self._order = CallOrder(comm)
        self.session, self._ranks = session, comm.size
        self._barrier_count = self._split_count = 0
        live_as_group(comm)

    @property
    def communicator(self) -> Communicator:
        """The group's pycoll communicator, which offers codecs and symmetric memory.

        Direct calls on it and torch's calls on the group form one sequence, which must be the same on all ranks.
        """
        return self._comm

    # ---- Names, which C++ asks for in its own spelling

    def getBackendName(self) -> str:
        return "pycoll"  # After "gloo", DDP's logger would look for a backend in C++.

    def name(self) -> str:
        return self.replaces or "pycoll"

    def getGroupName(self) -> str:
        return self._name

    def setGroupName(self, name: str) -> None:
        self._name = name

    def getGroupDesc(self) -> str:
        return self._description

    def setGroupDesc(self, description: str) -> None:
        self._description = description

    @property
    def _device_types(self) -> list[torch.device]:
        if called_by_flight_recorder():  # It needs a backend in C++, and skips a group without devices.
            return []
        return [torch.device(kind) for kind in dist.Backend.backend_capability["pycoll"]]

    def _get_backend(self, device: Any) -> Any:
        return BackendView(self)

    def get_backend(self, device: Any) -> ProcessGroup:
        return self

    def get_error(self) -> Any:
        """Returns torch's ErrorType: COMM_ERROR if a failure has made the group unusable, and otherwise SUCCESS."""
        kinds = torch._C._distributed_c10d.ErrorType
        return kinds.COMM_ERROR if self._comm.failed else kinds.SUCCESS

    def _get_backend_name(self) -> str:
        # ShardedTensor takes every other name for a backend of CUDA devices.
        return "gloo" if called_by_sharded_tensor() and not torch.cuda.is_initialized() else self.name()

    def get_group_store(self) -> Any:
        return self._store

    # What torch asks a backend before it uses an extension of NCCL's.
    supports_splitting = supports_coalescing = supports_time_estimate = supports_shrinking = supports_reconfigure = (
        False
    )

    def supports_tensor_alloc(self, device: Any) -> bool:
        return False

    def _set_sequence_number_for_group(self) -> None:
        """Does nothing, since the communicator counts operations itself."""

    def _get_sequence_number_for_group(self) -> int:
        return self._comm.stats()["operations"]

    # ---- Subgroups

    def split_group(
        self,
        ranks: list[int],
        timeout: timedelta | float | None = None,
        opts: Any = None,
        group_name: str | None = None,
        group_desc: str | None = None,
        device_types: Any = None,
    ) -> ProcessGroup | None:
        """Creates a subgroup of `ranks`, in the given order. Collective over `ranks`; any other rank gets None."""
        name = self._name_of_split(ranks)
        if self._comm.rank not in ranks:
            return None
        part = make_group(
            dist.PrefixStore(f"{name}/", self._store),
            ranks.index(self._comm.rank),
            len(ranks),
            as_seconds(timeout) if timeout else self._comm.timeout,
            group_name or name,
            [self._comm.world_rank(rank) for rank in ranks],
            replaces=self.replaces,
        )
        part.setGroupDesc(group_desc or "undefined")
        return part

    def _name_of_split(self, ranks: list[int]) -> str:
        """Returns a name that the next subgroup's ranks agree on. Every rank of this group calls it for each split.

        torch's own name may differ between them, since older releases hash the number of a rank's groups into it.
        """
        self._split_count += 1
        return f"{self._name}:split:{self._split_count}:{'-'.join(map(str, ranks))}"

    # ---- Timeouts

    def set_timeout(self, timeout: timedelta | float) -> None:
        """Sets the timeout of all later operations that do not specify their own."""
        self._comm.timeout = as_seconds(timeout)

    def monitored_barrier(self, timeout: timedelta | float | None = None, wait_all_ranks: bool = False) -> None:
        """A barrier that reports missing ranks on rank 0. The group remains usable after the barrier fails."""
        self._barrier_count += 1
        seconds = min(self._comm.timeout, 1e8) if timeout is None else as_seconds(timeout)
        monitored_barrier(self._comm, self._barrier_count, seconds, wait_all_ranks)

    # ---- Shutdown

    def shutdown(self) -> None:
        """Waits for pending operations, then leaves the group. Idempotent.

        If it is called by destroy_process_group(), or the group replaces another backend, a group that has not failed
        stays usable until nothing refers to it any more, as with Gloo.
        """
        if self._comm.failed or not (self.replaces or called_by_destroy()):
            self._comm.close()
            return
        self._is_destroyed = True
        destroyed.add(self._comm)
        if can_count():  # To keep every group until exit would exhaust the descriptors of a program that makes many.
            keep(self)
        if destroy_interrupts_call():  # Over Gloo, the signal's handler would have run after the collective.
            await_collectives(self._comm)
        await_idle(self._comm, _DESTROY_GRACE_SECONDS)

    def __del__(self) -> None:
        """Waits for pending collectives, as Gloo's destructor does.

        It waits only on the main thread, since another thread may be the one that runs the collectives.
        """
        if self._is_destroyed and not self._comm.closed and threading.get_ident() == threading.main_thread().ident:
            try:
                await_collectives(self._comm)
            except KeyboardInterrupt:  # No exception can leave a finalizer, so Ctrl-C is repeated after it.
                threading.Timer(0.01, _thread.interrupt_main).start()

    def abort(self) -> None:
        """Leaves the group at once; the peers' operations raise PeerFailed."""
        abort(self._comm, "aborted its process group")
        self._comm.close()


def make_group(
    store: Any,
    rank: int,
    size: int,
    timeout: float,
    name: str,
    world_ranks: Sequence[int] = (),
    check_peers: Callable[[], None] | None = None,
    *,
    session: str = "",
    replaces: str = "",
) -> ProcessGroup:
    """Creates a ProcessGroup of `size` ranks. Collective over those ranks.

    store: shared by the group's ranks, and used by no other rank.
    timeout: in seconds, for the rendezvous and for every operation.
    world_ranks: the members' global ranks, for messages; by default their ranks in the group.
    check_peers: called periodically while the rendezvous waits. It raises to abort the wait.
    session: an unused unique ID for the group, if all members know one already.
    replaces: a backend, such as "gloo" or "nccl", whose name the group reports, and whose settings it follows.
    """
    rendezvous = rendezvous_for(store)(store, rank, size, timeout, world_ranks, check_peers, session)
    settings = Settings.from_environment(timeout, interface=_interfaces_of(replaces))
    # An unchanged program may start MPI by itself, or make groups in child processes, which MPI does not know.
    may_use_mpi = not replaces or settings.transport == "mpi"
    link = mpi_link(rendezvous, settings, name) if may_use_mpi else None
    try:
        communicator = Communicator(bootstrap.make_group(rendezvous, settings, link))
    except Timeout as error:
        if not replaces:
            raise
        cause = "PYCOLL_CODEC" if name in ("hook", "fsdp") else gloo_replaced_by()
        if cause != "PYCOLL_CODEC" and is_nccl(replaces):
            raise Timeout(f"{error}; if some ranks do not replace NCCL, use {KEEP_NCCL} on all") from None
        if cause == LAUNCHER:
            raise Timeout(f"{error}; if `pycoll run` has not started all of the ranks, pass --keep-gloo") from None
        raise without_variable(error, cause) from None
    group = ProcessGroup(store, rendezvous.session, communicator, name)
    if replaces:
        group.replaces = replaces
        move_as_bytes(communicator)
    return group


def _interfaces_of(backend: str) -> tuple[str, ...]:
    """Returns the network interfaces that the user has named for a replaced backend."""
    if is_nccl(backend) and (named := nccl.interfaces()):
        return (named,)  # They are alternatives, whereas Gloo stripes its data across its own.
    return variables.items("GLOO_SOCKET_IFNAME") if backend else ()


def replaced_in(group: Any) -> str:
    """Returns the backend whose settings apply to the communicators that PYCOLL_CODEC adds to a process group."""
    return getattr(group, "replaces", "") or "gloo"


def without_variable(error: Timeout, variable: str) -> Timeout:
    """Returns a rendezvous's Timeout error, extended by the advice to set the environment variable on all ranks."""
    return Timeout(f"{error}; check that {variable} is in effect on all ranks")
