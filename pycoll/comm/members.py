"""Groups whose members change: the lost are left out, and newcomers let in. See docs/membership.md."""

from __future__ import annotations

import time
import weakref
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from .. import _core
from ..arguments import check_number
from ..bootstrap import tcp_link
from ..bootstrap.group import connect, make_group
from ..bootstrap.rendezvous import AloneRendezvous, allgather_bytes
from ..bootstrap.roster import Roster
from ..bootstrap.tcp_rendezvous import TcpRendezvous
from ..environment import launcher
from ..environment.job import job_at
from ..environment.rank_state import note_member, publish
from ..environment.settings import Settings
from ..errors import Error, InvalidArgument, PeerFailed, TransportError
from ..logger import log, set_rank
from ..membership.confirmation import LOSSES, confirm, give_up_spares
from ..membership.join_client import knock
from ..membership.join_server import Invitation, Lobby
from ..membership.survivors import Survivors
from ..messages.agreement import agreement

if TYPE_CHECKING:
    from .communicator import Communicator

_MEETING_SECONDS = 5.0  # in which invited newcomers must come to each step of making the group


class ChangingMembers(_core.Communicator):
    """shrink, grow and rejoin."""

    _settings: Settings
    _roster: Roster
    _heap: Any
    _survivors: Survivors | None = None  # where this group came from, if it lost ranks before
    _successor: Communicator | None = None  # the latest, so that nothing keeps those in between, and their connections
    _predecessors: Iterable[ChangingMembers] = ()
    _lobby: Lobby | None = None
    _first_generation = 0  # of the group that this one is what is left of
    _highest = -1  # of the numbers that members have had
    _outside = False  # alone until _enter()

    @property
    def generation(self) -> int:
        """The number of membership changes since the job started."""
        return self._first_generation + (self._survivors.generation if self._survivors else 0)

    @property
    def members(self) -> list[int]:
        """Each rank's member number in the job, as used in messages. Newcomers get numbers never used before."""
        return [self.world_rank(rank) for rank in range(self.size)]

    @property
    def dropped_messages(self) -> int:
        """The number of messages from older generations that this rank dropped during agreement among survivors, since
        the last grow() that admitted a process."""
        return self._survivors.dropped if self._survivors else 0

    @property
    def join_address(self) -> str:
        """The ``host:port`` where this rank accepts join requests. In a process with PYCOLL_JOIN set to this address,
        pycoll.init() waits for the members' next grow()."""
        return self._open_lobby().address

    def _open_lobby(self) -> Lobby:
        if self._lobby is None:
            self._lobby = Lobby(self._settings)
            publish(self._lobby.address)
            if self._lobby.key.kind == "open" and self.rank == 0:
                log.warning(
                    "grow: anybody who reaches this job can join it and run code in it; set PYCOLL_SECRET on all ranks"
                )
        return self._lobby

    def shrink(self, timeout: float | None = None) -> Communicator:
        """Returns a communicator of the survivors of a failure, and closes this one. Collective over the survivors.

        ::

            try:
                comm.allreduce(x)
            except pycoll.PeerFailed:
                comm = comm.shrink()

        Ranks keep their order. A rank is removed if it is stopped, is unreachable, or has not called within `timeout`
        seconds (default: the communicator's). Arrays from `empty` keep their contents, but the new communicator treats
        them as ordinary memory. Groups split from this one are unaffected: those without a lost rank continue, and the
        others need their own shrink().

        Raises PartitionLost if this rank is in a partition too small to continue; TransportError if the ranks cannot
        form a group. docs/membership.md explains which ranks continue.
        """
        seconds = self.timeout if timeout is None else check_number("shrink", "timeout", timeout, above=0)
        deadline = time.monotonic() + seconds
        give_up_spares()  # others may come here only when they have stopped waiting for this rank there
        survivors = self._survivors or Survivors(self)
        if self._survivors:
            self._hand_over()
        settings = replace(self._settings, timeout=self.timeout)
        rank_of = {member: rank for rank, member in enumerate(self.members)}
        try:
            while True:
                survivors.agree(deadline)
                if survivors.has_strays:  # who may be in the middle of an operation on arrays here
                    self._heap.detach()
                roster = self._roster.only(rank_of[survivors.world_rank(rank)] for rank in range(survivors.size))
                try:
                    successor = self._like(connect(survivors, settings, roster, roster.shares_memory()))
                    break
                except PeerFailed as error:  # one more: the others hear of it, too
                    log.info("%s", error)
        except BaseException:
            survivors.leave()
            raise
        give_up_spares()  # of confirmations that other threads have ended meanwhile
        launcher.note_loss()
        successor._survivors, successor._first_generation = survivors, self._first_generation
        successor._highest = max(self._highest, *self.members)
        successor._note_generation(successor.generation, {*self.members} - {*successor.members})
        if successor.rank == 0:
            log.info("%d of %d go on: %s", successor.size, self.size, successor.members)
        return self._hand_on(successor)

    def grow(self) -> Communicator:
        """Admits processes that have asked to join and returns the new communicator, or this one if there are none.
        Collective; call it at a point of your choice, such as the end of an epoch.

        Newcomers get the highest ranks. Their pycoll.init() now returns, and the members must send them any state they
        need: an optimizer that all ranks recreate on the new communicator gives them rank 0's parameters and state.
        Lost ranks are removed, as in shrink(). If newcomers fail to finish joining, the old group continues without
        them.
        """
        comm: Any = self
        while True:
            try:
                return comm._hand_on(comm._let_in())
            except PeerFailed as error:
                log.info("grow: %s", error)
                comm = comm.shrink()

    def rejoin(self, wait: bool = True) -> Communicator:
        """Closes this rank's communicators, and asks the members that it knew to admit it again. Not collective.

        ::

            except pycoll.PartitionLost:
                comm = comm.rejoin()

        Returns what ``pycoll.init()`` gives a newcomer: after the members' next grow(), a communicator in which this
        process has a new member number. A job with a :class:`pycoll.Handover` needs wait=False: the process is then
        alone until its new Handover joins. Optimizers and groups of the old communicator must be made again.

        Raises InvalidArgument if this rank knows no member's address (they are compared in grow()); Timeout if it is
        not admitted within the communicator's timeout. After a Timeout it may be called again.
        """
        last = self._successor or self
        if last._lobby:
            known = tuple(last._lobby.directory.others()) or last._settings.join
            last._settings = replace(last._settings, join=known, lobby_port=last._lobby.port)
        if not last._settings.join:
            raise InvalidArgument(f"rejoin: rank {self.rank} knows no member's address, wanted an earlier grow()")
        settings = replace(last._settings, timeout=last.timeout)
        last._leave_job()  # type: ignore[attr-defined]
        tcp_link.forget_links()
        return last._hand_on(enter(settings, type(self), wait))

    def _look_into_lobby(self) -> Lobby:
        lobby = self._open_lobby()
        lobby.directory.update(self.members)
        lobby.look()
        return lobby

    def _compare_lobbies(self, lobby: Lobby) -> None:
        """Every rank learns where all others let newcomers in. Collective, and a barrier."""
        cards = allgather_bytes(self, lobby.directory.card())
        lobby.directory.learn(dict(zip(self.members, cards, strict=True)))

    def _let_in(self) -> Communicator:
        comm: Any = self
        with agreement(comm, "grow"):
            lobby = self._look_into_lobby()
        members = self.members
        here = np.array([lobby.waiting, lobby.directory.knows(members)])
        waiting, knows = comm.allgather(here).reshape(-1, 2).T.tolist()
        if not all(knows):
            self._compare_lobbies(lobby)
        if not any(waiting):
            confirm(comm)
            return comm
        size = self.size + sum(waiting)
        place = comm.broadcast_object(lobby.meeting_place() if self.rank == 0 else None)
        newest = max(self._highest, *members)
        numbers = [*members, *range(newest + 1, newest + 1 + sum(waiting))]
        first = self.size + sum(waiting[: self.rank])
        lobby.invite(
            [Invitation(first + i, size, place, numbers, self.generation + 1) for i in range(waiting[self.rank])]
        )
        grown, all_there = None, False
        try:
            settings = replace(self._settings, timeout=self.timeout)
            grown = meet(Invitation(self.rank, size, place, numbers, self.generation + 1), settings, type(comm))
        except Error as error:
            log.warning("grow: %d newcomers did not come to the end: %s", sum(waiting), error)
        try:
            met = comm.allreduce(np.array([grown is not None]), "min")[0]
            confirm(comm)  # else some might go on in the new group, and others in what is left of this one
            all_there = bool(met)
        finally:
            if grown is not None and not all_there:
                grown.close()
        if grown is None or not all_there:
            return comm
        with suppress(*LOSSES):  # its next operation raises that
            grown._compare_lobbies(lobby)  # newcomers wait there for this decision
        return grown

    def _enter(self, learn: Callable[[Any], object]) -> Communicator:
        """From outside: the communicator of those who let this process in at their grow(). learn: as knock() has it."""
        return self._hand_on(join(self._settings, type(self), learn))  # type: ignore[arg-type]

    def _like(self, group: Any) -> Any:
        return type(self)(group)  # type: ignore[call-arg, arg-type]

    def _hand_on(self, successor: Communicator) -> Communicator:
        """The group is another one from now on."""
        if successor is self:
            return successor
        if self._lobby and not successor._lobby:
            successor._lobby, self._lobby = self._lobby, None
        if not self.closed:
            self.close()  # type: ignore[attr-defined]
        successor._predecessors = weakref.WeakSet([*self._predecessors, self])
        for each in successor._predecessors:
            each._successor = successor
        return successor


def enter(settings: Settings, kind: Any, wait: bool) -> Any:
    """As join(), or without `wait` a communicator of this process alone, until a Handover brings it in."""
    if wait:
        return join(settings, kind)
    alone = kind(make_group(AloneRendezvous(), settings))
    alone._outside = True
    return alone


def join(settings: Settings, kind: Any, learn: Callable[[Any], object] | None = None) -> Any:
    """The communicator, of class `kind`, of a job that is under way, once its members let this process in."""
    until = time.monotonic() + settings.timeout
    while True:
        invitation = knock(settings.join, replace(settings, timeout=max(until - time.monotonic(), 0)), learn)
        set_rank(invitation.numbers[invitation.rank])
        grown = None
        try:
            grown = meet(invitation, settings, kind)
            grown._compare_lobbies(grown._open_lobby())  # members come to it only if they go on in this group
            note_member(invitation.numbers[invitation.rank])
            return grown
        except (*LOSSES, TransportError) as error:  # a member was lost just then; the others let newcomers in again
            log.warning("init: joining as rank %d was interrupted: %s", invitation.rank, error)
            if grown is not None:
                grown.close()


def meet(invitation: Invitation, settings: Settings, kind: Any) -> Any:
    """The communicator of all who have the same invitation, but for its rank. Collective over them."""
    job = job_at(invitation.rank, invitation.size, invitation.address)
    rendezvous = _Meeting(job, min(settings.timeout, _MEETING_SECONDS), settings.key)
    rendezvous.numbers = invitation.numbers
    grown = kind(make_group(rendezvous, settings))
    grown._first_generation, grown._highest = invitation.generation, invitation.numbers[-1]
    grown._note_generation(invitation.generation)
    return grown


class _Meeting(TcpRendezvous):
    numbers: list[int]

    def world_rank(self, rank: int) -> int:
        return self.numbers[rank]
