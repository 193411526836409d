"""TCP between the processes of a job: the link that all their groups share."""

from __future__ import annotations

import hashlib
import hmac
import json
import os
import socket
import weakref
from pathlib import Path
from typing import Any

from .. import _core, errors
from ..control.shared_port import share
from ..environment.patience import limits_of
from ..environment.settings import Settings
from ..logger import log
from .rendezvous import Rendezvous

_LOOPBACK = "127.0.0.1"
_ROUNDS, _ROUND = 3, 4.0  # in which a pair of ranks gets no connection before init() gives up, and the seconds of each

#: Those of this process, by their jobs. Groups that are made without a parent find theirs here.
_links: weakref.WeakValueDictionary[str, Any] = weakref.WeakValueDictionary()


def known_links() -> dict[str, int]:
    """This process's rank in each link that it has, by the link's job."""
    return {job: link.rank for job, link in _links.items()}


def join(rendezvous: Rendezvous, settings: Settings, known: list[dict[str, int]], job: str) -> tuple[Any, list[int]]:
    """A link that has the ranks of a group, and the rank of each in it. Collective.

    known: every rank's known_links(). job: 32 hexadecimal digits, the same on all ranks, for a new link where they have
    none in common.
    """
    common = next((each for each in known[0] if all(each in links for links in known)), None)
    if common:
        return _links[common], [links[common] for links in known]
    return _make_link(rendezvous, settings, job), list(range(rendezvous.size))


def _make_link(rendezvous: Rendezvous, settings: Settings, job: str) -> Any:
    """Collective; what is wrong on one rank, such as an interface that it does not have, all raise."""
    key = hmac.digest(os.fsencode(settings.key.secret), b"pycoll link " + bytes.fromhex(job), "sha256")
    near = _compare_ranks(rendezvous, key)
    local = all(near)
    link: Any = None
    mine: list[Any] = []  # The rank's place for those that are far, and for those that are near.
    wrong = ["", ""]
    try:
        hosts, rails, bound = _addresses(settings)  # which also checks the names where they are not needed
        if local or settings.ports:
            hosts, rails, bound = [_LOOPBACK], [], [_LOOPBACK]
        link = _core.TcpLink(key, rendezvous.rank, rendezvous.size, limits_of(settings, "tcp"), bound or [""])
        unbound = [host for host in _core.own_hosts("") if host not in bound] if bound else []
        mine = [[socket.gethostname(), hosts, link.port, rails, unbound, ""]] * 2
        if shared := None if local else share(settings.ports, link.adopt):
            mine[0] = [socket.gethostname(), shared.hosts, shared.port, [], [], shared.prefix.decode()]
    except errors.Error as error:
        wrong = [type(error).__name__, str(error)]
    facts = [json.loads(fact) for fact in rendezvous.allgather(json.dumps([mine, wrong]).encode())]
    for rank, (_, (name, sentence)) in enumerate(facts):
        if name:
            raise getattr(errors, name)(f"{sentence} (on rank {rank})")
    places = [tuple(both[is_near]) for (both, _), is_near in zip(facts, near, strict=True)]
    link.connect(places, () if local or settings.ports else settings.interfaces)
    _await_joined(link, rendezvous, [place[0] for place in places], settings.timeout)
    _links[job] = link
    return link


def _await_joined(link: Any, rendezvous: Rendezvous, hosts: list[str], timeout: float) -> None:
    """Collective; raises TransportError on all ranks if two cannot reach each other, whichever of them dials.

    Between two rounds the ranks meet. That takes as long as an outage does, and shows that all are running, so what is
    left after a few rounds is a fault of the network's set-up.
    """
    sentence = ""
    for attempt in range(_ROUNDS):
        missing = link.await_joined(min(_ROUND, timeout / (_ROUNDS + 1)))
        troubles = [dict(json.loads(each)) for each in rendezvous.allgather(json.dumps(missing).encode())]
        pairs = [(rank, other) for rank, found in enumerate(troubles) for other in found]
        if not pairs:
            return
        pair = max(pairs, key=lambda each: "MTU" in troubles[each[0]][each[1]])
        name = {rank: f"rank {rendezvous.world_rank(rank)} on host {hosts[rank]}" for rank in pair}
        sentence = "init: " + ", and ".join(
            f"{name[one]} cannot reach {name[other]} ({troubles[one][other] or 'no answer yet'})"
            for one, other in (pair, pair[::-1])
            if other in troubles[one]
        )
        if attempt == 0 and rendezvous.rank == pair[0]:
            log.warning("%s; it tries on", sentence)
    raise errors.TransportError(sentence)


def _compare_ranks(rendezvous: Rendezvous, key: bytes) -> list[bool]:
    """Whether each rank has this one's loopback interface. Collective; raises MismatchError on all if keys differ."""
    mine = [hmac.digest(key, b"pycoll key check", "sha256")[:8].hex(), _network_namespace()]
    checks, spaces = zip(*map(json.loads, rendezvous.allgather(json.dumps(mine).encode())), strict=True)
    for rank, check in enumerate(checks):
        if check != checks[0]:
            raise errors.MismatchError(
                f"init: rank {rank} has another secret than rank 0; PYCOLL_SECRET must be the same on all ranks"
            )
    return [bool(space) and space == spaces[rendezvous.rank] for space in spaces]


def _network_namespace() -> str:
    """Equal for ranks that share a loopback interface; "" where the system does not tell.

    The addresses count too, because virtual machines that were cloned while running have the same boot id.
    """
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text()
        facts = [boot, str(Path("/proc/thread-self/ns/net").readlink()), _core.own_hosts("")]
    except (OSError, errors.Error):
        return ""
    return hashlib.sha256(json.dumps(facts).encode()).hexdigest()[:32]


def _addresses(settings: Settings) -> tuple[list[str], list[str], list[str]]:
    """Those that others call, those that data go to at the same time, and those to listen at (none: all)."""
    rails = [_core.own_hosts(name)[0] for name in settings.interfaces]
    names = settings.interface or ",".join(settings.interfaces)
    hosts = _core.own_hosts(names)
    return hosts, rails, list(dict.fromkeys(hosts + rails)) if names else []


def forget_links() -> None:
    """The next group makes a new link: in those that there are, the others count this process as lost."""
    _links.clear()


def linger() -> None:
    """At exit: until what this process has sent has arrived."""
    for link in list(_links.values()):
        link.linger()
