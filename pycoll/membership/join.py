"""How members and newcomers form a larger group: admit() is the members' side, and join() a newcomer's."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any

import numpy as np

from ..bootstrap.group import make_group
from ..bootstrap.rendezvous import AloneRendezvous, allgather_bytes
from ..bootstrap.tcp_rendezvous import TcpRendezvous
from ..environment.job import job_at
from ..environment.rank_state import note_member
from ..environment.settings import Settings
from ..errors import Error, TransportError
from ..logger import log, set_rank
from .communicator import Communicator
from .confirmation import LOSSES, confirm
from .join_client import knock
from .join_server import Invitation, JoinServer

_MEETING_SECONDS = 5.0  # Invited newcomers have this long for each step of making the group.


def admit(comm: Communicator, join_server: JoinServer, generation: int, first_number: int) -> Communicator | None:
    """Returns the group of the members and all who wait to join, or None if nobody has joined. Collective.

    generation: of that group. first_number: the member number of the first newcomer.
    """
    here = np.array([join_server.waiting, join_server.directory.knows(comm.members)])
    waiting, knows = comm.allgather(here).reshape(-1, 2).T.tolist()
    if not all(knows):
        _share_addresses(comm, join_server)
    if not any(waiting):
        confirm(comm)
        return None
    place = comm.broadcast_object(join_server.meeting_place() if comm.rank == 0 else None)
    numbers = [*comm.members, *range(first_number, first_number + sum(waiting))]
    own = Invitation(comm.rank, len(numbers), place, numbers, generation)
    first = comm.size + sum(waiting[: comm.rank])
    join_server.invite([replace(own, rank=first + i) for i in range(waiting[comm.rank])])
    grown, all_there = None, False
    try:
        grown = meet(own, replace(comm._settings, timeout=comm.timeout), type(comm))
    except Error as error:
        log.warning("grow: %d newcomers did not come to the end: %s", sum(waiting), error)
    try:
        met = comm.allreduce(np.array([grown is not None]), "min")[0]
        confirm(comm)  # Without it, some might go on in the new group, and others in what is left of this one.
        all_there = bool(met)
    finally:
        if grown is not None and not all_there:
            grown.close()
    if grown is None or not all_there:
        return None
    with suppress(*LOSSES):  # The group's next operation raises the loss.
        _share_addresses(grown, join_server)  # Newcomers wait there for this decision.
    return grown


def enter(settings: Settings, kind: Any, wait: bool) -> Any:
    """As join(), or without `wait` a communicator of this process alone, until a Handover brings it in."""
    if wait:
        return join(settings, kind)
    alone = kind(make_group(AloneRendezvous(), settings))
    alone._lineage.outside = True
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
            _share_addresses(grown, grown._lineage.open_join_server())  # Members come only if they go on in this group.
            note_member(invitation.numbers[invitation.rank])
            return grown
        except (*LOSSES, TransportError) as error:  # A member was lost just then; the others admit newcomers again.
            log.warning("init: joining as rank %d was interrupted: %s", invitation.rank, error)
            if grown is not None:
                grown.close()


def meet(invitation: Invitation, settings: Settings, kind: Any) -> Any:
    """The communicator of all who have the same invitation, but for its rank. Collective over them."""
    job = job_at(invitation.rank, invitation.size, invitation.address)
    rendezvous = _Meeting(job, min(settings.timeout, _MEETING_SECONDS), settings.key)
    rendezvous.numbers = invitation.numbers
    grown = kind(make_group(rendezvous, settings))
    grown._lineage.set_generation(invitation.generation)
    return grown


def _share_addresses(comm: Communicator, join_server: JoinServer) -> None:
    """Every rank learns where all others admit newcomers. Collective, and a barrier."""
    cards = allgather_bytes(comm, join_server.directory.card())
    join_server.directory.learn(dict(zip(comm.members, cards, strict=True)))


class _Meeting(TcpRendezvous):
    numbers: list[int]

    def world_rank(self, rank: int) -> int:
        return self.numbers[rank]
