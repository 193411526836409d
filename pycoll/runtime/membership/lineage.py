"""The state that outlives a communicator when its members change. See docs/internals/membership.md."""

from __future__ import annotations

import dataclasses
import time
import weakref
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, Any

from ...base.logger import log
from ...errors import InvalidArgument, PartitionLost, PeerFailed
from ..bootstrap import tcp_link
from ..bootstrap.group import connect
from ..environment import launcher
from ..environment.rank_state import State, note, note_change, publish
from ..environment.settings import Settings
from ..messages.agreement import agreement
from ..monitor.journal import journal
from .communicator import Communicator
from .confirmation import give_up_spares
from .follower import Follower
from .recovery import repeat
from .survivors import Survivors

if TYPE_CHECKING:  # Methods import what admits newcomers, since the groups of torch's backend have none.
    from .join_server import JoinServer


class Lineage:
    """The state that a communicator shares with its successors, which shrink(), grow() and rejoin() return.

    Every change of members passes through _replace().
    """

    def __init__(self, comm: Communicator) -> None:
        self._current = weakref.ref(comm)  # A strong reference would keep a dropped communicator open.
        # The generation of each communicator that has been replaced.
        self._former_generations: weakref.WeakKeyDictionary[Communicator, int] = weakref.WeakKeyDictionary()
        self._generation = 0
        self._highest_member = -1  # The highest member number in the groups from which the current one has shrunk.
        self.survivors: Survivors | None = None
        self.join_server: JoinServer | None = None
        self.outside = False  # The process is alone until join().
        self.exclusion = ""  # Why the next shrink() must raise PartitionLost, if that is known before.
        self.weight_senders: dict[object, Any] = {}  # The copies that broadcast_weights() keeps on its root.
        self.is_part = comm.size < journal().size  # It lacks some of the job's ranks, so its losses are not the job's.
        #: A Handover updates these objects even if it was not given them. Their keys are the same on all ranks.
        self.followers: weakref.WeakValueDictionary[str, Follower] = weakref.WeakValueDictionary()

    @property
    def current(self) -> Any:
        """The latest communicator."""
        return self._current()

    @property
    def settings(self) -> Settings:
        return self.current._settings

    def generation_of(self, comm: Communicator) -> int:
        return self._former_generations.get(comm, self._generation)

    def set_generation(self, generation: int, lost: Collection[int] = ()) -> None:
        """Sets the generation (the count of membership changes) of a communicator that was just created.

        lost: the members lost since the previous generation.
        """
        self._generation = generation
        self.current._note_generation(generation, lost)

    def open_join_server(self) -> JoinServer:
        if self.join_server is None:
            from .join_server import JoinServer

            self.join_server = JoinServer(self.settings, self.current._roster.tcp_link)
            publish(self.join_server.address)
        return self.join_server

    def poll_join_server(self) -> JoinServer:
        """Returns the join server, after it has handled all requests so far."""
        join_server = self.open_join_server()
        join_server.directory.update(self.current.members)
        join_server.poll()
        return join_server

    def shrink(self, comm: Communicator, seconds: float) -> Any:
        """Implements Communicator.shrink(). comm: the communicator on which it was called; a closed one raises."""
        deadline = time.monotonic() + seconds
        note(State.RECOVERING)
        give_up_spares()  # Others may come here only when they have stopped waiting for this rank on a spare.
        survivors = self.survivors or Survivors(comm)
        if self.survivors:
            comm._hand_over()
        before, settings = survivors.generation, dataclasses.replace(comm._settings, timeout=comm.timeout)
        rank_of = {member: rank for rank, member in enumerate(comm.members)}
        guard, own = settings.key.guard, comm.members[comm.rank]
        try:
            if self.exclusion:
                raise PartitionLost(self.exclusion)
            if guard and (why := guard.exclusion()):
                raise PartitionLost(why)
            while True:
                survivors.agree(deadline)
                if survivors.has_strays:  # They may be in the middle of an operation on arrays here.
                    comm._heap.detach()
                roster = comm._roster.only(rank_of[survivors.world_rank(rank)] for rank in range(survivors.size))
                try:
                    successor = type(self.current)(connect(survivors, settings, roster, roster.shares_memory()))
                    break
                except PeerFailed as error:  # The others hear of this further loss too.
                    log.info("%s", error)
        except BaseException as error:
            survivors.leave()
            if isinstance(error, PartitionLost) and guard:
                if why := guard.exclusion():  # The others may have cut this rank off before it heard the verdict.
                    raise PartitionLost(f"shrink: rank {own} is no longer a member: {why}") from None
                if why := guard.objection():
                    raise PartitionLost(f"{error}; it cannot open new connections, because {why}") from None
            raise
        give_up_spares()  # Other threads may have ended confirmations meanwhile.
        launcher.note_loss()
        lost = rank_of.keys() - successor.members
        successor._lineage.set_generation(self._generation + survivors.generation - before, lost)
        if successor.rank == 0:
            log.info("shrink: continuing with %d of %d ranks: %s", successor.size, comm.size, successor.members)
        if self.join_server:  # Lost ranks may be started again before the next grow().
            self.join_server.directory.update(successor.members)
        return self._replace(successor, survivors)

    def grow(self, comm: Communicator) -> Any:
        """Implements Communicator.grow(). comm: the communicator on which it was called; a closed one raises."""
        return repeat("grow", comm, self._admit, (PeerFailed,))

    def _admit(self, comm: Communicator) -> Communicator:
        with agreement(comm, "grow"):
            from .join import admit

            join_server = self.poll_join_server()
        grown = admit(comm, join_server, self._generation + 1, max(self._highest_member, *comm.members) + 1)
        return comm if grown is None else self._replace(grown)

    def rejoin(self, wait: bool) -> Any:
        """Implements Communicator.rejoin()."""
        from .join import enter

        comm = self.current
        if self.join_server:
            known = tuple(self.join_server.directory.others()) or self.settings.join
            comm._settings = dataclasses.replace(self.settings, join=known, join_port=self.join_server.port)
        if not self.settings.join:
            raise InvalidArgument(f"rejoin: rank {comm.rank} knows no member's address, wanted an earlier grow()")
        comm._leave_job()
        tcp_link.forget_links()
        return self._replace(enter(dataclasses.replace(self.settings, timeout=comm.timeout), type(comm), wait))

    def join(self, learn: Callable[[Any], object]) -> Any:
        """Replaces this process's single-rank communicator by joining the running job at the members' next grow().

        learn: fetches the members' training state; see join_client.knock().
        """
        from .join import join

        return self._replace(join(self.settings, type(self.current), learn))

    def move(self, comm: Communicator) -> Any:
        """Replaces the current communicator with a duplicate of `comm`, and returns that. Collective over `comm`."""
        return self._replace(comm.dup())

    def close(self) -> None:
        """Releases the join server, the survivors' channel and the cached weights.

        Called when the current communicator has closed without a successor.
        """
        self.weight_senders.clear()
        if self.survivors:
            self.survivors.leave()
        if self.join_server:
            self.join_server.close()
            self.join_server = None

    def _replace(self, successor: Communicator, survivors: Survivors | None = None) -> Communicator:
        """Closes the current communicator, and makes `successor` the current one.

        survivors: the Survivors that agreed on the successor, if it comes from shrink().
        """
        old, fresh = self.current, successor._lineage
        if not fresh.outside:
            _record_change(old, successor, fresh._generation, is_part=self.is_part)
        self._former_generations[old] = self._generation
        self._current, successor._lineage = weakref.ref(successor), self
        if not old.closed:
            old.close()
        # Replaced communicators hold only the latest, so that nothing keeps the connections of those between.
        for each in self._former_generations:
            each._successor = successor
        if self.survivors and not survivors:
            self.survivors.leave()
        if self.join_server and fresh.join_server:  # A process that has joined has told the members of a new one.
            self.join_server.close()
        self.survivors, self.join_server, self.outside = survivors, fresh.join_server or self.join_server, fresh.outside
        self.exclusion = ""
        self._generation = fresh._generation
        self._highest_member = max(self._highest_member, *old.members) if survivors else -1
        return successor


def record(comm: Any, event: str, **facts: Any) -> None:
    """Writes an event that all ranks know of to a secure job's audit log. Only each machine's first rank writes."""
    if (guard := comm._settings.key.guard) and comm.node_rank == 0:
        guard.record(event, **facts)


def _record_change(old: Any, new: Any, generation: int, *, is_part: bool) -> None:
    """Reports lost and joined members to `pycoll run` and to the audit log."""
    before, after = (dict(zip(comm.members, comm.hosts, strict=True)) for comm in (old, new))
    if (own := new.members[new.rank]) != old.members[old.rank]:  # This process is the one that has joined.
        before = {member: host for member, host in after.items() if member != own}
    lost, joined = sorted(before.keys() - after.keys()), sorted(after.keys() - before.keys())
    if new.node_rank == 0 and not is_part:
        note_change(own, lost, joined)
    if not (guard := new._settings.key.guard):
        return
    for event, members, hosts in (("loss", lost, before), ("join", joined, after)):
        for member in members:
            if (change := (new._roster.job, event, member)) not in guard.changes:  # Each communicator sees it anew.
                guard.changes.add(change)
                record(new, event, member=member, host=hosts[member], generation=generation)


def lineage_of(comm: Any) -> Lineage:
    """Returns the lineage of a Communicator or a ContinuingCommunicator."""
    return comm._lineage
