"""Forms a larger group of members and newcomers: admit() is the members' side, and join() a newcomer's."""

import json
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import replace
from typing import Any

import numpy as np

from ...base.logger import counted, log, set_rank
from ...errors import Error, TransportError
from ..bootstrap import tcp_link
from ..bootstrap.group import make_group
from ..bootstrap.link_extension import Extension
from ..bootstrap.networks import contacted
from ..bootstrap.rendezvous import AloneRendezvous, allgather_bytes
from ..bootstrap.tcp_rendezvous import TcpRendezvous
from ..environment.job import job_at
from ..environment.rank_state import note_member
from ..environment.settings import Settings
from ..monitor.journal import journal
from .backoff import Candidate, choose
from .communicator import Communicator
from .confirmation import LOSSES, confirm
from .join_client import knock
from .join_server import Invitation, JoinServer
from .reachability import Status, connected

_MEETING_SECONDS = 5.0  # Invited newcomers have this long for each step of making the group.
_RANKS_PER_MEETING_TIMEOUT = 128  # Larger groups get more time in proportion, since all ranks connect to one member.
_MOST_REASONS = 3  # the most reasons for a failure that a newcomer is told


def admit(comm: Communicator, join_server: JoinServer, generation: int, first_number: int) -> Communicator | None:
    """Admits waiting newcomers, and returns the enlarged communicator, or None if nobody has joined. Collective.

    generation: the generation number of the new group.
    first_number: the member number of the first newcomer.
    """
    here = np.array([join_server.has_newcomers, join_server.directory.knows(comm.members)])
    waiting, knows = comm.allgather(here).reshape(-1, 2).T.tolist()
    if not all(knows):
        _share_addresses(comm, join_server)
    if not any(waiting):
        join_server.reachability.share(())
    candidates, chosen = _select_newcomers(comm, join_server) if any(waiting) else ([], [])
    if not chosen:
        confirm(comm)
        return None
    contact, first = candidates[chosen[0]]
    # The newcomer has reached its contact. If they failed to meet there, not all members may be able to.
    root = contact if first.failures % 2 == 0 else (contact + 1 + first.failures // 2) % comm.size
    place = allgather_bytes(comm, join_server.meeting_place().encode() if comm.rank == root else b"")[root].decode()
    numbers = [*comm.members, *range(first_number, first_number + len(chosen))]
    own = Invitation(comm.rank, len(numbers), place, numbers, generation, root)
    invitations = {index: replace(own, rank=rank) for rank, index in enumerate(chosen, comm.size)}
    join_server.invite([invitations.get(i) for i, (member, _) in enumerate(candidates) if member == comm.rank])
    grown, reason, has_succeeded, begin = None, "", False, time.monotonic()
    extension = Extension(comm._roster.tcp_link)
    try:
        grown = meet(own, replace(comm._settings, timeout=comm.timeout), type(comm), extension)
    except Error as error:
        reason = f"{type(error).__name__}: {error}"
        log.debug("grow: the join failed on this rank: %s", reason)
    try:
        reasons = [each.decode() for each in allgather_bytes(comm, reason.encode(errors="replace")) if each]
        confirm(comm)  # Without it, some might go on in the new group, and others in what is left of this one.
        has_succeeded = not reasons
    finally:
        if grown is not None and not has_succeeded:
            grown.close()
        if not has_succeeded:
            extension.abandon()
    names = [candidates[index][1].name for index in chosen]
    if grown is None or not has_succeeded:
        if comm.rank == 0:  # The members usually see the same cause, so only one of them reports it.
            log.warning("grow: %s failed to join: %s", counted(len(chosen), "rank"), reasons[0])
        join_server.backoff.note_failure(
            names, time.monotonic() - begin, "; ".join([*dict.fromkeys(reasons)][:_MOST_REASONS])
        )
        return None
    tcp_link.keep(grown._roster.tcp_link, extension)
    join_server.backoff.note_success(names)
    with suppress(*LOSSES):  # The group's next operation raises the loss.
        _share_addresses(grown, join_server)  # Newcomers wait there for this decision.
    return grown


def _select_newcomers(comm: Communicator, join_server: JoinServer) -> tuple[list[tuple[int, Candidate]], list[int]]:
    """Chooses which waiting newcomers to invite. Collective.

    Returns all waiting newcomers, each with the rank that it has contacted, and the indices of the chosen ones.
    """
    reachability = join_server.reachability
    candidates, statuses, may_wait = _gather_candidates(comm, join_server)
    ready = [i for i in range(len(candidates)) if statuses[i].is_ready]
    if may_wait and len(connected(ready, statuses)) < len(candidates):
        reachability.share(statuses)
        reachability.await_probes()
        candidates, statuses, _ = _gather_candidates(comm, join_server)
        ready = [i for i in range(len(candidates)) if statuses[i].is_ready]
    chosen = connected((ready[i] for i in choose([candidates[i][1] for i in ready])), statuses) if ready else []
    reachability.share([status for i, status in enumerate(statuses) if i not in chosen])
    return candidates, chosen


def _gather_candidates(
    comm: Communicator, join_server: JoinServer
) -> tuple[list[tuple[int, Candidate]], list[Status], bool]:
    """Gathers from all members the newcomers that wait to join. Collective.

    Returns three values:
    - the candidates, each with the rank that it has contacted;
    - the reachability statuses of the candidates, followed by those of newcomers that are not candidates yet;
    - whether this grow() may wait for reachability probes.
    """
    own = [join_server.candidates(), join_server.statuses(), join_server.reachability.may_wait]
    gathered = allgather_bytes(comm, json.dumps(own).encode() if join_server.has_newcomers else b"")
    candidates, statuses, others, may_wait = [], [], [], False
    for rank, packed in enumerate(gathered):
        if packed:
            waiting, known, is_patient = json.loads(packed)
            candidates += [(rank, Candidate(*each)) for each in waiting]
            statuses += known[: len(waiting)]
            others += known[len(waiting) :]
            may_wait |= is_patient
    return candidates, [Status(*each) for each in statuses + others], may_wait


def enter(settings: Settings, kind: Any, wait: bool) -> Any:
    """Joins a running job, and returns its communicator, of class `kind`.

    With wait=False it instead returns a single-rank communicator at once, and a Handover joins the job later.
    """
    note_member(None)
    journal().is_joining = True
    if wait:
        grown = join(settings, kind)
        journal().is_joining = False
        return grown
    alone = kind(make_group(AloneRendezvous(), settings))
    alone._lineage.outside = True
    return alone


def join(settings: Settings, kind: Any, learn: Callable[[Any], object] | None = None) -> Any:
    """Waits until a running job admits this process, and returns the job's communicator, of class `kind`."""
    until, failure = time.monotonic() + settings.timeout, ""
    while True:
        grown, extension = None, Extension()  # The link of a failed attempt closes before the next one begins.
        invitation = knock(settings.join, replace(settings, timeout=max(until - time.monotonic(), 0)), learn, failure)
        set_rank(invitation.numbers[invitation.rank])
        try:
            grown = meet(invitation, replace(settings, directed=False), kind, extension)
            _share_addresses(grown, grown._lineage.open_join_server())  # Members come only if they go on in this group.
            tcp_link.keep(grown._roster.tcp_link, extension)
            note_member(invitation.numbers[invitation.rank])
            return grown
        except (*LOSSES, TransportError) as error:  # A member was lost just then; the others admit newcomers again.
            log.warning("init: joining as rank %d was interrupted: %s", invitation.rank, error)
            failure = str(error)
            if grown is not None:
                grown.close()


def meet(invitation: Invitation, settings: Settings, kind: Any, extension: Extension) -> Any:
    """Runs the rendezvous of the members and the invited newcomers, and returns their communicator. Collective."""
    place, *fallbacks = invitation.address.split(",")
    address, _, inner = place.partition("/")
    job = job_at(invitation.rank, invitation.size, address)
    job = replace(job, id=f"{place} {invitation.generation}", root=invitation.root, inner=inner)
    seconds = _MEETING_SECONDS * max(1, invitation.size / _RANKS_PER_MEETING_TIMEOUT)
    brief = replace(settings, timeout=min(settings.timeout, seconds), later_timeout=settings.timeout)
    with closing(_JoinRendezvous(job, brief.timeout, settings.key, settings.ports, fallbacks=fallbacks)) as rendezvous:
        rendezvous.numbers, rendezvous.hosts = invitation.numbers, [*contacted(settings), job.host]
        grown = kind(make_group(rendezvous, replace(brief, tentative=True), extension=extension))
    grown.timeout = settings.timeout
    grown._settings = replace(grown._settings, timeout=settings.timeout, tentative=False)
    grown._lineage.set_generation(invitation.generation)
    return grown


def _share_addresses(comm: Communicator, join_server: JoinServer) -> None:
    """Exchanges all ranks' join addresses, and in a secure job also their revocations and evictions.

    Collective, and a barrier.
    """
    if guard := join_server.key.guard:
        for verdicts in set(allgather_bytes(comm, json.dumps(guard.verdicts()).encode())):
            guard.inherit(json.loads(verdicts))
    cards = allgather_bytes(comm, join_server.directory.card())
    join_server.directory.learn(dict(zip(comm.members, cards, strict=True)))


class _JoinRendezvous(TcpRendezvous):
    numbers: list[int]

    def world_rank(self, rank: int) -> int:
        return self.numbers[rank]
