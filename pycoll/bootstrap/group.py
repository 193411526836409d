"""Makes a communicator out of processes: who is on which node, shared memory among them, MPI or TCP between them."""

from __future__ import annotations

import hashlib
import json
import os
import secrets
import socket
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import reduce
from operator import or_
from pathlib import Path
from typing import Any

from .. import _core
from ..environment.settings import Settings
from ..errors import Error, InvalidArgument, MismatchError, TransportError
from ..key import Key, draw
from ..logger import counted, log
from ..trace.journal import journal
from ..trace.observer import observer
from .rendezvous import Rendezvous
from .roster import Peer, Roster
from .segment import SharedSegment
from .tcp_link import join, known_links
from .tcp_rendezvous import TcpRendezvous


@dataclass(frozen=True)
class Group:
    """What _core.Communicator is made from, and what its ranks know of each other."""

    node: Any
    world: Any | None
    roster: Roster
    settings: Settings
    id: str  # the same on all its ranks


def node_key() -> str:
    """Equal for processes that can share memory: one kernel, one PID and one IPC namespace, one host name.

    Where /proc, or part of it, is hidden or not mounted, less is compared, and opening each other's memory tells.
    """
    boot = _if_shown(Path("/proc/sys/kernel/random/boot_id").read_text)
    spaces = [_if_shown(Path(f"/proc/self/ns/{kind}").readlink) for kind in ("pid", "ipc")]
    return " ".join([socket.gethostname(), boot, *spaces])


def _if_shown(read: Callable[[], object]) -> str:
    try:
        return str(read()).strip()
    except (FileNotFoundError, PermissionError):
        return "hidden"


def make_group(rendezvous: Rendezvous, settings: Settings, link: Any | None = None) -> Group:
    """The group of processes that do not know each other yet. Collective over the rendezvous.

    link: the _mpi.Link that has all these ranks, if MPI started them.

    Raises on every rank: InvalidArgument if settings are wrong on one, MismatchError if they differ, TransportError if
    any rank could not do its part.
    """
    if settings.warning and rendezvous.rank == 0:
        log.warning("%s", settings.warning)
    watching = None if settings.refusal else observer(settings.trace)
    facts = _gather_facts(rendezvous, settings, link, watching and watching.card())
    peers = [_peer(rendezvous.world_rank(rank), fact) for rank, fact in enumerate(facts)]
    roster = Roster(peers, facts[0]["first_group"], link)
    transport, neighbours = roster.transport(settings.transport), roster.neighbours(rendezvous.rank)
    if settings.key.kind == "unknown" or not isinstance(rendezvous, TcpRendezvous):  # There all have proven theirs.
        _agree_on_key(settings, facts, len(neighbours) == len(peers))
    if watching:
        cards = {rendezvous.world_rank(rank): fact["observer"] for rank, fact in enumerate(facts) if fact["observer"]}
        watching.introduce(cards, len(neighbours) < len(peers), settings.key)
    if link:
        for rank, fact in enumerate(facts):
            link.introduce(fact["mpi_rank"], fact["pid"] if rank in neighbours else 0, fact["started"])
    if transport == "tcp":
        tcp_link, ranks = join(rendezvous, settings, [fact["tcp_links"] for fact in facts], facts[0]["job"])
        for rank in neighbours:
            tcp_link.introduce(ranks[rank], facts[rank]["pid"])
        roster = replace(roster, tcp_link=tcp_link)
    settings = replace(settings, rules=[tuple(rule) for rule in facts[0]["rules"]], warning="")
    return connect(rendezvous, settings, roster, roster.shares_memory())


def connect(rendezvous: Rendezvous, settings: Settings, roster: Roster, shares_memory: bool) -> Group:
    """A new group of the ranks of a roster, with its own memory and inboxes. Collective over the rendezvous.

    shares_memory: as SharedSegment has it, which makes all exchanges.

    Raises TransportError on every rank if any could not do its part.
    """
    rank, members = rendezvous.rank, [peer.member for peer in roster.peers]
    transport, neighbours = roster.transport(settings.transport), roster.neighbours(rank)
    link = {"mpi": roster.link, "tcp": roster.tcp_link}.get(transport)
    nbytes = _core.ShmTransport.segment_bytes(len(neighbours))
    shared = SharedSegment("init", rendezvous.allgather, rank, neighbours[0], nbytes, shares_memory)
    address = None
    with shared.collecting_errors():
        address = link and (link.rank, link.new_inbox())
    own_cores = sorted(os.sched_getaffinity(0))
    round_trip = round(link.round_trip, 6) if link and transport == "tcp" else 0
    note = [address, round_trip, f"{sum(1 << core for core in own_cores):x}", secrets.token_hex(4)]
    try:
        addresses, round_trips, core_masks, names = zip(*shared.offer(note), strict=True)
        cores = reduce(or_, (int(core_masks[other], 16) for other in neighbours)).bit_count()

        def on_node(segment: Any) -> Any:
            """When it is dropped, the others see this rank leave."""
            return _core.ShmTransport(segment, neighbours.index(rank), [members[other] for other in neighbours], cores)

        memory, world = on_node(shared.open(leave=on_node)), None
    except Error:
        if link and address:
            link.drop_inbox(address[1])
        raise
    if link and transport == "mpi":
        world = link.transport(rank, members, addresses, memory, all(peer.mpi_devices for peer in roster.peers))
    elif link:
        world = link.transport(rank, members, addresses, memory, len(neighbours) > cores, max(round_trips))
    log.debug(
        "is rank %d of %d, met by %s, as pid %d on cores %s; shares %d bytes with ranks %s",
        *(rank, rendezvous.size, type(rendezvous).__name__, os.getpid(), own_cores, nbytes, neighbours),
    )
    if rank == 0:
        ranks, nodes = counted(rendezvous.size, "rank"), counted(len(roster.nodes()), "node")
        log.info("%s on %s over %s, %s here", ranks, nodes, (world or memory).name, counted(cores, "core"))
    return Group(memory, world, roster if roster.job else replace(roster, job=names[0]), settings, names[0])


def _gather_facts(rendezvous: Rendezvous, settings: Settings, link: Any | None, card: Any) -> list[dict[str, Any]]:
    """What each rank says of itself. card: of this rank's observer."""
    pid, started = _core.process_id()
    node, trouble = "", ""
    try:
        node = node_key()
    except OSError as error:
        trouble = f"init: rank {rendezvous.rank} cannot tell which ranks share its machine: {error}"
    mine = {
        "host": socket.gethostname(),
        "node": node,
        "pid": pid,
        "started": started,
        "weight": settings.weight,
        "rules": settings.rules if rendezvous.rank == 0 else [],
        "settings": [settings.transport, settings.algo],
        "refusal": settings.refusal,
        "trouble": trouble,
        "mpi_rank": link and link.rank,
        "tcp_links": known_links(),
        "job": secrets.token_hex(16),
        "key": hashlib.sha256(settings.key.secret.encode()).hexdigest() if settings.key.is_drawn else "",
        "new_key": draw().secret if rendezvous.rank == 0 else "",
        "observer": card,
        "first_group": journal().job,
        "devices": link is not None and (link.claims_devices if settings.cuda_mpi is None else settings.cuda_mpi),
    }
    facts = [json.loads(fact) for fact in rendezvous.allgather(json.dumps(mine).encode())]
    _want_same_settings(facts)
    if troubles := [fact["trouble"] for fact in facts if fact["trouble"]]:
        raise TransportError(troubles[0])
    return facts


def _agree_on_key(settings: Settings, facts: list[dict[str, Any]], on_one_node: bool) -> None:
    """Ranks that have no key in common take rank 0's new one, unless that has crossed a network."""
    key = settings.key
    if key.kind == "unknown" and settings.join:  # The members will tell.
        return
    if key.kind == "unknown" or (key.is_drawn and len({fact["key"] for fact in facts}) > 1):
        key.adopt(Key(facts[0]["new_key"], "drawn") if on_one_node else Key("", "open"))


def _peer(number: int, fact: dict[str, Any]) -> Peer:
    member = _core.Member(number, fact["host"], fact["pid"], fact["started"], fact["weight"])
    return Peer(member, fact["host"], fact["node"], fact["mpi_rank"], fact["devices"])


def _want_same_settings(facts: list[dict[str, Any]]) -> None:
    refused = [rank for rank, fact in enumerate(facts) if fact["refusal"]]
    if refused:
        where = f" (on rank {refused[0]})" if len(refused) < len(facts) else ""
        raise InvalidArgument(facts[refused[0]]["refusal"] + where)
    for rank, fact in enumerate(facts):
        if fact["settings"] != facts[0]["settings"]:
            raise MismatchError(
                f"init: rank {rank} has transport and algo {fact['settings']}, rank 0 {facts[0]['settings']}; "
                "PYCOLL_TRANSPORT and PYCOLL_ALGO must be the same on all ranks"
            )
