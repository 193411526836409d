"""Makes a communicator out of processes: who is on which node, shared memory among them, MPI or TCP between them."""

from __future__ import annotations

import json
import os
import secrets
import socket
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from .. import _core
from ..errors import InvalidArgument, MismatchError, TransportError
from ..logger import counted, log
from ..trace.journal import journal
from ..trace.observer import observer
from . import tcp
from .rendezvous import Rendezvous
from .segment import share_segment
from .settings import Settings


@dataclass(frozen=True)
class Group:
    """What _core.Communicator is made from, and what its ranks know of each other."""

    node: Any
    world: Any | None
    node_of: list[int]
    hosts: list[str]
    settings: Settings
    id: str  # the same on all its ranks
    job: str  # the id of the job's first group
    link: Any | None = None  # _mpi.Link that its ranks share
    link_ranks: tuple[int, ...] = ()  # of its members, in the link
    tcp_link: Any | None = None  # _core.TcpLink, where they have one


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


def make_group(
    rendezvous: Rendezvous, settings: Settings, link: Any | None = None, tcp_link: Any | None = None
) -> Group:
    """Collective over the rendezvous. `link`: the _mpi.Link that has all these ranks, if MPI started them. `tcp_link`:
    the same over TCP; one is made where it is needed and there is none.

    Raises on every rank: InvalidArgument if settings are wrong on one, MismatchError if they differ, TransportError if
    any rank could not do its part.
    """
    pid, started = _core.process_id()
    node, trouble = "", ""
    address: list[Any] = []
    try:
        node = node_key()
        address = tcp.address_of(tcp_link, tcp_link.new_inbox()) if tcp_link else []
    except OSError as error:
        trouble = f"init: rank {rendezvous.rank} cannot tell which ranks share its machine: {error}"
    except TransportError as error:
        trouble = f"init: rank {rendezvous.rank}: {error}"
    watching = None if settings.refusal else observer(settings.trace)
    mine = {
        "host": socket.gethostname(),
        "node": node,
        "pid": pid,
        "started": started,
        "weight": settings.weight,
        "cores": sorted(os.sched_getaffinity(0)),
        "rules": settings.rules if rendezvous.rank == 0 else [],
        "settings": [settings.transport, settings.algo],
        "refusal": settings.refusal,
        "trouble": trouble,
        "address": [link.rank, link.new_inbox()] if link else [],
        "tcp": address,
        "tcp_links": tcp.known_links(),
        "job": secrets.token_hex(16),
        "observer": watching and watching.card(),
        "group": secrets.token_hex(4),
        "first_group": journal().job,
        "devices": link is not None and (link.claims_devices if settings.cuda_mpi is None else settings.cuda_mpi),
    }
    facts = [json.loads(fact) for fact in rendezvous.allgather(json.dumps(mine).encode())]
    _want_same_settings(facts)
    if troubles := [fact["trouble"] for fact in facts if fact["trouble"]]:
        raise TransportError(troubles[0])
    keys = list(dict.fromkeys(fact["node"] for fact in facts))
    node_of = [keys.index(fact["node"]) for fact in facts]
    neighbours = [rank for rank in range(rendezvous.size) if node_of[rank] == node_of[rendezvous.rank]]
    transport = _choose(settings.transport, rendezvous.size, keys, link is not None)
    if watching:
        cards = {rendezvous.world_rank(rank): fact["observer"] for rank, fact in enumerate(facts) if fact["observer"]}
        watching.introduce(cards, len(keys) > 1)

    members = [
        _core.Member(rendezvous.world_rank(rank), fact["host"], fact["pid"], fact["started"], fact["weight"])
        for rank, fact in enumerate(facts)
    ]
    nbytes = _core.ShmTransport.segment_bytes(len(neighbours))
    cores = len(set().union(*(facts[rank]["cores"] for rank in neighbours)))

    def on_node(segment: Any) -> Any:
        """When it is dropped, the others see this rank leave."""
        here = [members[rank] for rank in neighbours]
        return _core.ShmTransport(segment, neighbours.index(rendezvous.rank), here, cores)

    memory = on_node(share_segment("init", rendezvous.allgather, rendezvous.rank, neighbours[0], nbytes, on_node))

    if link:
        for rank, fact in enumerate(facts):
            here = rank in neighbours
            link.introduce(fact["address"][0], fact["pid"] if here else 0, fact["started"])
    world = None
    if transport == "mpi":
        assert link is not None
        devices = all(fact["devices"] for fact in facts)
        world = link.transport(rendezvous.rank, members, [tuple(fact["address"]) for fact in facts], memory, devices)
    elif link:
        link.drop_inbox(facts[rendezvous.rank]["address"][1])
    if transport == "tcp":
        addresses = [fact["tcp"] for fact in facts]
        if tcp_link is None:
            known = [fact["tcp_links"] for fact in facts]
            tcp_link, addresses = tcp.join(rendezvous, settings, known, facts[0]["job"])
        for rank in neighbours:
            tcp_link.introduce(addresses[rank][0], facts[rank]["pid"])
        crowded, round_trip = len(neighbours) > cores, max(each[2] for each in addresses)
        where = [(each[0], each[1]) for each in addresses]
        world = tcp_link.transport(rendezvous.rank, members, where, memory, crowded, round_trip)
    elif tcp_link:
        tcp_link.drop_inbox(facts[rendezvous.rank]["tcp"][1])
    chosen = replace(settings, rules=[tuple(rule) for rule in facts[0]["rules"]])
    log.debug(
        "is rank %d of %d, met by %s, as pid %d on cores %s; shares %d bytes with ranks %s",
        *(rendezvous.rank, rendezvous.size, type(rendezvous).__name__, pid, mine["cores"], nbytes, neighbours),
    )
    if rendezvous.rank == 0:
        log.info(
            "%s on %s over %s, %s here",
            counted(rendezvous.size, "rank"),
            counted(len(keys), "node"),
            world.name if world else "shm",
            counted(cores, "core"),
        )
    link_ranks = tuple(fact["address"][0] for fact in facts) if link else ()
    hosts, name = [fact["host"] for fact in facts], facts[0]["group"]
    return Group(
        memory, world, node_of, hosts, chosen, name, facts[0]["first_group"] or name, link, link_ranks, tcp_link
    )


def _choose(wanted: str, size: int, nodes: list[str], by_mpi: bool) -> str:
    """What carries messages between all ranks: "mpi", "tcp", or "shm", where they need none."""
    if len(nodes) > 1 and wanted == "shm":
        raise TransportError(
            f"init: ranks are on {len(nodes)} nodes ({', '.join(node.split()[0] for node in nodes)}), but transport is "
            "shm, and memory is shared inside one node only: leave the transport at auto"
        )
    if size == 1 or wanted == "shm" or (wanted == "auto" and len(nodes) == 1):
        return "shm"
    if wanted == "mpi" and not by_mpi:
        raise TransportError(
            "init: transport is mpi, but this process was not started by MPI; start it with mpirun or srun"
        )
    return ("mpi" if by_mpi else "tcp") if wanted == "auto" else wanted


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
