"""The Communicator class, which adds groups, symmetric memory, start-up and closing to the collectives."""

import math
import operator
import sys
import weakref
from collections.abc import Sequence
from dataclasses import replace
from types import TracebackType
from typing import Any

import numpy as np

from ..base.logger import log
from ..errors import InvalidArgument, TransportError
from ..runtime.bootstrap.group import Group, connect, make_group, with_site_probe
from ..runtime.bootstrap.rendezvous import GroupRendezvous, MpiRendezvous, allgather_bytes
from ..runtime.bootstrap.roster import found_speed
from ..runtime.bootstrap.segment import skip_segment
from ..runtime.bootstrap.site_link import site_link
from ..runtime.environment import launcher
from ..runtime.environment.cgroup import total_memory
from ..runtime.environment.link_speed import FASTEST, LinkSpeed
from ..runtime.environment.patience import patience_of
from ..runtime.environment.rank_state import State, note
from ..runtime.environment.settings import Settings
from ..runtime.environment.tuning import rules_over
from ..runtime.membership.confirmation import give_up_spare
from ..runtime.membership.lineage import Lineage
from ..runtime.messages.agreement import agreement
from ..runtime.messages.objects import ObjectCollectives
from ..runtime.messages.requests import announce
from ..runtime.probes.speed_probe import probe_pair
from .device_memory import as_array, cuda_device
from .exchanges import Exchanges
from .lifetime import forked, live, register, release
from .members import ChangingMembers
from .point_to_point import PointToPoint
from .reductions import Reductions
from .refusal import share
from .site_probe import with_found_sites
from .symmetric import SymmetricHeap
from .traced import Traced


class Communicator(Reductions, ObjectCollectives, Exchanges, PointToPoint, ChangingMembers, Traced):
    """A group of ranks and the collectives between them. Created by `pycoll.init()`, `split`, `dup` or `from_mpi`.

    All ranks of a communicator must make its calls in the same order. Threads that make calls each need their own
    communicator (`dup`).
    """

    _share = share  # The core calls it with what a collective has raised.
    _group_creator_pid = 0  # The id of the process that created it, if it belongs to a torch process group.
    _follows_gloo = False

    def __init__(self, group: Group, mpi_handle: int = 0) -> None:
        settings = group.settings
        rules = rules_over((group.world or group.node).name, settings.rules)
        self._roster, self._node_of, self._link = group.roster, group.roster.node_of(), group.roster.link
        if group.pair_to_probe:
            self._roster = replace(self._roster, speed=probe_pair(group))
        buffers = settings.message_buffer, total_memory() // 2 // (group.node.size if group.node else 1)
        super().__init__(
            group.node,
            group.world,
            settings.timeout,
            settings.algo,
            self._node_of,
            rules,
            settings.trace.events,
            buffers,
        )
        self._settings, self._lineage = settings, Lineage(self)
        self._mpi_handle, self._owns_mpi_handle = mpi_handle, False
        self._offload, self._mpi_tag_hash = group.offload, int(group.id, 16) ^ 1  # The offload has the id's own tag.
        self._heap = SymmetricHeap(self)
        self._descendants: weakref.WeakSet[Communicator] = weakref.WeakSet()  # its descendants by split or dup
        # The `_descendants` sets of this communicator and of all its ancestors.
        self._descendant_sets: tuple[weakref.WeakSet[Communicator], ...] = (self._descendants,)
        if settings.expects_losses:
            self._set_patience(*patience_of(settings, self.transport))
        register(self)
        self._begin_trace(group)
        note(State.MEMBER)
        found = self._warm_up()
        if group.transcript and set(allgather_bytes(self, group.transcript)) != {group.transcript}:
            self.close()
            raise TransportError(
                f"init: rank {self.rank} read values from the store that differ from those that the ranks wrote"
            )
        if group.site_search:
            self._roster = with_found_sites(self, self._roster, group.site_search)
        sites, speedup, speed = self._roster.site_of(), self._roster.site_speedup(), self._roster.speed
        if (group.site_search or group.pair_to_probe) and not self._roster.outer_speed:
            found_speed.update(probe=group.id, speed=speed)
        site_link.note(self._roster, self.rank, group.tcp_ranks)
        link = speed or LinkSpeed.rounded(FASTEST, group.round_trip)
        self._set_order(sites, settings.invariant, settings.round_once, speedup, group.has_crowded_node, *link)
        if speed and group.world and self.rank == 0:
            log.info("%s", self._describe_link(speed))
        if self.node_size > 1 and self.node_rank == 0:
            log.info("%d ranks on %s: %s", self.node_size, self.hosts[self.rank], found)

    def _describe_link(self, speed: LinkSpeed) -> str:
        """Returns a log message with the link's speed, and the environment variables that reproduce it in another run.

        PYCOLL_LINK turns site detection off, so detected sites must then be given in PYCOLL_SITES.
        """
        if outer := self._roster.outer_speed:
            setting = f"PYCOLL_LINK={outer.as_setting()}:{speed.as_setting()}"
            return f"the link inside this site is {speed.in_words()}; {setting} on its hosts pins this"
        if self._roster.site_speedup() < math.inf:
            return f"{speed}, together with the PYCOLL_SITES that init has logged"
        return str(speed)

    # ---- Groups

    @staticmethod
    def from_mpi(comm: Any, timeout: float | None = None, transport: str | None = None) -> Communicator:
        """Creates a communicator over the ranks of the mpi4py communicator `comm`. Collective over `comm`."""
        settings = Settings.from_environment(timeout, transport)
        mpi = launcher.load_mpi()
        launcher.initialize(mpi)
        handle = _mpi_handle_of(comm)
        launcher.refuse_if_mpi4py_is_alone()
        rendezvous = MpiRendezvous(mpi, handle, settings.timeout)
        return Communicator(make_group(rendezvous, settings, launcher.link_of(mpi, handle, settings)), handle)

    @property
    def mpi(self) -> Any:
        """The mpi4py communicator of the same ranks. The first use is collective if `split` or `dup` made the group.

        Raises TransportError if the ranks were not started by MPI.
        """
        if self._link is None:
            if launcher.starting_mpi():
                launcher.load_mpi()  # It raises the reason why the ranks met without MPI.
            raise TransportError("mpi: these ranks were not started by MPI, so there is no MPI communicator")
        from mpi4py import MPI

        if not self._mpi_handle:
            mpi = launcher.load_mpi()
            ranks = [peer.mpi_rank for peer in self._roster.peers]
            if not self._link.has_threads:
                self.barrier()  # It has the deadline that MPI's call then lacks.
            tag = self._link.group_tag(self._mpi_tag_hash)
            self._mpi_handle = mpi.create_group(self._link.handle, ranks, tag, self.timeout)
            self._owns_mpi_handle = True
        return MPI.Comm.fromhandle(self._mpi_handle)

    @property
    def hosts(self) -> list[str]:
        """Host name of every rank, in rank order."""
        return [peer.host for peer in self._roster.peers]

    def split(self, color: int | None, key: int = 0) -> Communicator | None:
        """Creates one communicator per color, with ranks ordered by (key, current rank). Collective.

        color: at least 0, or None to get no communicator. The new communicators inherit the timeout.
        """
        with agreement(self, "split"):
            wanted = -1 if color is None else _checked_int32(color, "color", self.rank)
            if color is not None and wanted < 0:
                raise InvalidArgument(f"split: rank {self.rank} got color {color}, wanted at least 0, or None")
            key = _checked_int32(key, "key", self.rank)
        table = self.allgather(np.array([wanted, key], dtype=np.int64)).reshape(self.size, 2)
        members = sorted(
            (rank for rank in range(self.size) if table[rank, 0] == wanted), key=lambda r: (table[r, 1], r)
        )
        if color is None:
            skip_segment(GroupRendezvous(self, members).allgather, self._roster.shares_memory())
            return None
        return self._derive(members)

    def dup(self) -> Communicator:
        """Creates a communicator of the same ranks whose operations are independent of this one's. Collective."""
        with agreement(self, "dup"):
            pass
        return self._derive(range(self.size))

    def _derive(self, ranks: Sequence[int]) -> Communicator:
        """Creates a sub-communicator of the given ranks. All ranks must call it, each with its own subgroup."""
        job = self._settings.job if len(ranks) == self.size else None  # A restarted rank must not join a subgroup.
        rendezvous, settings = GroupRendezvous(self, ranks), replace(self._settings, timeout=self.timeout, job=job)
        group = connect(rendezvous, settings, self._roster.only(ranks), self._roster.shares_memory())
        part = Communicator(with_site_probe(group))
        part._lineage.is_part = self._lineage.is_part or len(ranks) < self.size
        part._descendant_sets = (*self._descendant_sets, part._descendants)
        for derived in self._descendant_sets:
            derived.add(part)
        return part

    def _expect_losses(self) -> None:
        """Marks this communicator, and those later derived from it, as continuing after a rank fails.

        It sets Settings.expects_losses, and the corresponding timeouts for declaring a peer lost.
        """
        if self._settings.mpi_zero_copy and self.transport == "mpi":
            raise InvalidArgument(
                f"on_failure: rank {self.rank} has PYCOLL_MPI_ZERO_COPY=1, wanted 0 in a job that continues after a "
                "failure, because MPI could still write into the arrays of a failed call"
            )
        self._settings = replace(self._settings, expects_losses=True)
        self._set_patience(*patience_of(self._settings, self.transport))

    # ---- Symmetric memory

    def empty(self, shape: int | Sequence[int], dtype: Any = np.float32, *, device: Any = None) -> Any:
        """Allocates an array in symmetric memory, which the node's other ranks access without a copy. Collective.

        The array is zeroed and has an ordinary lifetime; the memory is freed when all ranks have dropped their arrays.

        shape: must give the same number of bytes on every rank.

        dtype: a NumPy dtype gives a NumPy array, a torch dtype a torch tensor.

        device: "cuda", "cuda:1" or a torch.device; default: the host. Each rank names its own device; the array is then
        a torch tensor, a CuPy array, or, without CuPy, an object with a __cuda_array_interface__.
        """
        with agreement(self, "empty") as facts:
            dims = (shape,) if isinstance(shape, int) else tuple(int(n) for n in shape)
            if any(n < 0 for n in dims):
                raise InvalidArgument(f"empty: rank {self.rank} got shape {dims}, wanted no negative numbers")
            count = math.prod(dims)
            kind = dtype if _is_torch_dtype(dtype) else np.dtype(dtype)
            facts["the number of bytes"] = count * kind.itemsize
            number = cuda_device("empty", self.rank, device)
            facts["the kind of device"] = "the host" if number is None else "CUDA"
        if number is not None:
            return as_array(self._heap.allocate_on_device(count * kind.itemsize, number), dims, kind, number)
        memory = self._heap.allocate(count * kind.itemsize)
        library: Any = np
        if _is_torch_dtype(dtype):
            import torch

            library = torch
        if not count:
            return library.empty(dims, dtype=kind)
        return library.frombuffer(memory, dtype=kind, count=count).reshape(dims)

    # ---- Beginning and end

    def __reduce__(self) -> tuple[Any, ...]:
        from .rank_workers import reduce_for_worker  # Other programs start without it.

        return reduce_for_worker(self)

    def close(self) -> None:
        """Waits for pending operations, then leaves the group. Later calls by peers raise PeerFailed. Idempotent.

        If the membership has changed, the successor communicator is closed as well.
        """
        if self._successor is not None:
            self._successor.close()
        self._close()
        if forked():
            return
        give_up_spare(self)
        if self._lineage.current is self:
            self._lineage.close()
        self._heap.close()
        if self._offload:
            self._offload.close(self.failed)
        if self._owns_mpi_handle and not self.failed:
            launcher.load_mpi().release(self._mpi_handle)
            self._owns_mpi_handle = False

    def _leave_job(self) -> None:
        """Closes all of this rank's communicators in the job, since peers may otherwise wait for it in some of them."""
        own = self._roster.job, self.world_rank(self.rank)
        for comm in list(live):
            if (comm._roster.job, comm.world_rank(comm.rank)) == own:
                if not comm.closed:
                    comm._abort("has left the job, to join it again")
                comm.close()
        self._forget_job()

    def __del__(self) -> None:
        if self._group_creator_pid and not self.closed:  # The core closes all others, and waits for their messages.
            release(self)

    def __enter__(self) -> Communicator:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is not None:
            # This rank will make no further call in any of these, so its peers must not wait for their timeout.
            for comm in (self, *self._descendants):
                announce(comm, error)
        self.close()

    def __repr__(self) -> str:
        return f"<pycoll.Communicator rank {self.rank} of {self.size} over {self.transport}>"


def _mpi_handle_of(comm: Any) -> int:
    """Returns the MPI handle of an mpi4py or petsc4py communicator.

    Raises InvalidArgument for a null, freed or inter-communicator, on which MPI would abort or hang.
    """
    if hasattr(comm, "tompi4py"):
        comm = comm.tompi4py()
    mpi4py: Any = sys.modules.get("mpi4py.MPI")
    if not (mpi4py and isinstance(comm, mpi4py.Comm)):
        if isinstance(getattr(comm, "handle", None), int) and not type(comm).__module__.startswith("mpi4py"):
            return int(comm.handle)  # of another binding
        raise InvalidArgument(f"from_mpi: got a {type(comm).__name__}, wanted a communicator of mpi4py or petsc4py")
    if comm == mpi4py.COMM_NULL:
        raise InvalidArgument(
            "from_mpi: got MPI.COMM_NULL or a freed communicator, wanted one that this rank is a member of"
        )
    if comm.Is_inter():
        raise InvalidArgument("from_mpi: got an intercommunicator, wanted an intracommunicator, as its Merge() returns")
    return int(comm.handle if hasattr(comm, "handle") else mpi4py._handleof(comm))  # mpi4py 3 has no `handle`.


def _checked_int32(number: Any, name: str, rank: int) -> int:
    try:
        whole = operator.index(number)
    except TypeError:
        whole = 1 << 31
    if not -(1 << 31) <= whole < 1 << 31:
        raise InvalidArgument(f"split: rank {rank} got {name} {number!r}, wanted a whole number of at most 31 bits")
    return whole


def _is_torch_dtype(dtype: Any) -> bool:
    return type(dtype).__module__ == "torch"
