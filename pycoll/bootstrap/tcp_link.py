"""TCP between the processes of a job: the link that all their groups share."""

from __future__ import annotations

import hashlib
import hmac
import json
import os
import resource
import socket
import weakref
from typing import Any

from .. import _core, errors
from ..control.shared_port import share
from ..control.sockets import allow_descriptors
from ..environment.patience import limits_of
from ..environment.settings import Settings
from ..key import Key
from ..logger import log
from ..threads import THREAD_LIMITS
from .rendezvous import FEW, Rendezvous, allgather_records

_LOOPBACK = "127.0.0.1"
_ROUNDS, _ROUND = 3, 4.0  # in which a pair of ranks gets no connection before init() gives up, and the seconds of each
_CROWD = 128  # ranks above which a round is longer in proportion, since they may share a few cores
_DESCRIPTORS, _SPARE = 4, 256  # for each rank that this one may talk to; and for strangers and the program
_PER_DOUBLING = 8  # of the ranks: descriptors for the neighbours at that distance, for control and for one group's data

#: Those of this process, by their jobs. Groups that are made without a parent find theirs here.
_links: weakref.WeakValueDictionary[str, Any] = weakref.WeakValueDictionary()


def known_links(key: Key) -> dict[str, int]:
    """This process's rank in each link that it has, by the link's job. In a secure job, only in those of its guard."""
    return {job: link.rank for job, link in _links.items() if not key.guard or key.guard.has_link(link)}


def join(
    rendezvous: Rendezvous,
    settings: Settings,
    known: list[dict[str, int]],
    job: str,
    spaces: list[str],
    pids: dict[int, int],
) -> Any:
    """A link that has the ranks of a group. Collective.

    known: every rank's known_links(). job: 32 hexadecimal digits, the same on all ranks, for a new link where they have
    none in common. spaces: every rank's network_namespace(). pids: of the ranks of this node.
    """
    common = next((each for each in known[0] if all(each in links for links in known)), None)
    if common and common in known_links(settings.key):
        link = _links[common]
        for rank, pid in pids.items():
            link.introduce(known[rank][common], pid)
        return link
    own = spaces[rendezvous.rank]
    near = [bool(own) and space == own for space in spaces]
    return _make_link(rendezvous, settings, job, near, pids)


def _make_link(rendezvous: Rendezvous, settings: Settings, job: str, near: list[bool], pids: dict[int, int]) -> Any:
    """Collective; what is wrong on one rank, such as an interface that it does not have, all raise.

    near: whether each rank has this one's loopback interface.
    """
    guard = settings.key.guard  # With one, nothing that follows from the secret goes into a store.
    key = hmac.digest(
        b"" if guard else os.fsencode(settings.key.secret), b"pycoll link " + bytes.fromhex(job), "sha256"
    )
    local = all(near)
    link: Any = None
    # The rank's place for those that are far, and for those that are near; its ports and prefixes are apart from that.
    sites: list[Any] = []
    doors: list[Any] = []
    wrong = ["", ""]
    try:
        if rendezvous.size > FEW:
            _want_descriptors(rendezvous.size, is_secure=bool(guard))
        hosts, rails, bound = _addresses(settings)  # which also checks the names where they are not needed
        if local or settings.ports:
            hosts, rails, bound = [_LOOPBACK], [], [_LOOPBACK]
        tls = guard.context if guard else None
        link = _core.TcpLink(key, rendezvous.rank, rendezvous.size, limits_of(settings, "tcp"), bound or [""], tls)
        link.lingers = not settings.tentative
        unbound = [host for host in _core.own_hosts("") if host not in bound] if bound else []
        sites, doors = [[socket.gethostname(), hosts, rails, unbound]] * 2, [link.port, "", link.port, ""]
        if shared := None if local else share(settings.ports, link.adopt):
            sites[0], doors[:2] = [socket.gethostname(), shared.hosts, [], []], [shared.port, shared.prefix.decode()]
    except errors.Error as error:
        wrong = [type(error).__name__, str(error) + f"; {THREAD_LIMITS}" * ("start the thread" in str(error))]
    check = hmac.digest(key, b"pycoll key check", "sha256")[:8].hex()
    facts, all_doors = allgather_records(rendezvous, {"check": check, "wrong": wrong, "sites": sites}, doors)
    _want_all_well(facts)
    places = []
    for fact, doors, is_near in zip(facts, all_doors, near, strict=True):
        name, hosts, rails, unbound = fact["sites"][is_near]
        places.append((name, hosts, doors[2 * is_near], rails, unbound, doors[2 * is_near + 1]))
    for rank, pid in pids.items():  # From the start, since heartbeats among a node's many ranks would hold it up.
        link.introduce(rank, pid)
    link.connect(places, () if local or settings.ports else settings.interfaces)
    _await_joined(link, rendezvous, [place[0] for place in places], settings.timeout)
    if guard:
        _want_members(guard.denials_in(link), rendezvous)
        guard.add_link(link)
    _links[job] = link
    return link


def make_room(size: int) -> None:
    """Raises the soft limit of descriptors to what a rank may use, if it talks to all of so many."""
    allow_descriptors(_DESCRIPTORS * size + _SPARE)


def _want_descriptors(size: int, is_secure: bool) -> None:
    """Raises TransportError if the hard limit is too low for the connections that a rank cannot do without."""
    make_room(size)
    if lacking := allow_descriptors(_PER_DOUBLING * (size - 1).bit_length() + size * is_secure):
        most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        job = "a secure job" if is_secure else "a job"
        raise errors.TransportError(
            f"init: {job} of {size} ranks needs {most + lacking} file descriptors per rank, and host "
            f"{socket.gethostname()} allows {most}; wanted a higher `ulimit -Hn`"
        )


def _await_joined(link: Any, rendezvous: Rendezvous, hosts: list[str], timeout: float) -> None:
    """Collective; raises TransportError on all ranks if two cannot reach each other, whichever of them dials.

    Between two rounds the ranks meet. That takes as long as an outage does, and shows that all are running, so what is
    left after a few rounds is a fault of the network's set-up.
    """
    sentence = ""
    for attempt in range(_ROUNDS):
        missing = link.await_joined(min(_ROUND * max(1, rendezvous.size / _CROWD), timeout / (_ROUNDS + 1)))
        said = rendezvous.allgather(json.dumps(missing).encode() if missing else b"")
        troubles = {rank: dict(json.loads(each)) for rank, each in enumerate(said) if each}
        pairs = [(rank, other) for rank, found in troubles.items() for other in found]
        if not pairs:
            return
        pair = max(pairs, key=lambda each: "MTU" in troubles[each[0]][each[1]])
        name = {rank: f"rank {rendezvous.world_rank(rank)} on host {hosts[rank]}" for rank in pair}
        sentence = "init: " + ", and ".join(
            f"{name[one]} cannot reach {name[other]} ({troubles[one][other] or 'no answer yet'})"
            for one, other in (pair, pair[::-1])
            if other in troubles.get(one, ())
        )
        if attempt == 0 and rendezvous.rank == pair[0]:
            log.warning("%s; retrying", sentence)
    raise errors.TransportError(sentence)


def _want_members(denials: dict[int, Any], rendezvous: Rendezvous) -> None:
    """Collective; raises TransportError on all ranks if one does not accept another's certificate."""
    mine = next((f"rank {rendezvous.world_rank(rank)}: {denial.sentence}" for rank, denial in denials.items()), "")
    for rank, refused in enumerate(rendezvous.allgather(mine.encode())):
        if refused or (mine and rank == rendezvous.rank):
            raise errors.TransportError(f"init: rank {rendezvous.world_rank(rank)} refuses {refused.decode() or mine}")


def _want_all_well(facts: list[dict[str, Any]]) -> None:
    for rank, fact in enumerate(facts):
        if fact["check"] != facts[0]["check"]:
            raise errors.MismatchError(
                f"init: rank {rank} has a different secret than rank 0; PYCOLL_SECRET must be the same on all ranks"
            )
    for rank, fact in enumerate(facts):
        name, sentence = fact["wrong"]
        if name:
            raise getattr(errors, name)(f"{sentence} (on rank {rank})")


def boot_id() -> str:
    """Raises OSError. Each new group reads it, and a Path and a text file would take several times as long."""
    with open("/proc/sys/kernel/random/boot_id", "rb", buffering=0) as file:  # noqa: PTH123
        return file.read(64).decode()


def network_namespace() -> str:
    """Equal for ranks that share a loopback interface; "" where the system does not tell.

    The addresses count too, because virtual machines that were cloned while running have the same boot id.
    """
    try:
        facts = [boot_id(), os.readlink("/proc/thread-self/ns/net"), _core.own_hosts("")]  # noqa: PTH115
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
