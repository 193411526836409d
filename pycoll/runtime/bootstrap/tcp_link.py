"""TCP between the processes of a job: the link that all their groups share."""

import hashlib
import hmac
import json
import os
import resource
import socket
import time
import weakref
from collections.abc import Sequence
from typing import Any, NamedTuple

from ... import _core, errors
from ...base.logger import log
from ...base.threads import THREAD_LIMITS
from ..control.route import PAIR_REMEDIES
from ..control.shared_port import share
from ..control.sockets import allow_descriptors, is_loopback
from ..environment.patience import limits_of
from ..environment.settings import Settings
from ..security.key import Key
from ..security.user_key import keys_differ
from . import networks
from .link_extension import Extension, Layout
from .rendezvous import FEW, Rendezvous, allgather_records

_LOOPBACK = "127.0.0.1"
_PINGS, _NEAR, _FAR = 4, 200e-6, 0.03  # A round trip between these seconds is timed again, up to so often.
_ROUNDS, _ROUND = 3, 4.0  # in which a pair of ranks gets no connection before init() gives up, and the seconds of each
_CROWD = 128  # ranks above which a round is longer in proportion, since they may share a few cores
_SECURE_CROWD = 32  # It is lower with TLS, whose handshakes take milliseconds of CPU time.
_DESCRIPTORS, _SPARE = 4, 256  # for each rank that this one may talk to; and for strangers and the program
_PER_DOUBLING = 8  # of the ranks: descriptors for the neighbours at that distance, for control and for one group's data


class Processes(NamedTuple):
    """What the ranks of a new group have said of themselves."""

    known: list[dict[str, int]]  # every rank's own rank in each of its known_links()
    spaces: list[str]  # every rank's network_namespace()
    pids: dict[int, int]  # of the ranks of this node


class _Endpoint(NamedTuple):
    """This process's end of a link."""

    layout: Layout  # with which it entered the link
    setup: tuple[object, ...]
    sites: list[Any]  # Its addresses for ranks that are far, and for those that are near.
    doors: list[Any]  # Its port and prefix for each of the two, and its external port.
    external: list[str]  # The addresses of PYCOLL_ADDRESS.
    is_encrypted: bool
    host: str = ""  # Its address on the job's network, if that is known.


#: Those of this process, by name. Groups that are made without a parent find theirs here.
_links: weakref.WeakValueDictionary[str, Any] = weakref.WeakValueDictionary()
_endpoints: weakref.WeakKeyDictionary[Any, _Endpoint] = weakref.WeakKeyDictionary()


def known_links(key: Key) -> dict[str, Any]:
    """This process's links by their names, as far as they are as private as the key asks.

    Whoever tells other ranks of them must keep the result, since a link's last group may close on another thread.
    """
    return {name: link for name, link in _links.items() if _suits(link, key)}


def _suits(link: Any, key: Key) -> bool:
    if key.guard:
        return key.guard.has_link(link)
    return not key.encrypts or is_encrypted(link) or _endpoints[link].layout.is_local


def is_encrypted(link: Any | None) -> bool:
    return link is not None and _endpoints[link].is_encrypted


def own_host(link: Any | None, settings: Settings) -> str:
    """This process's address on the network of its job; "" if that is unknown."""
    return (link is not None and _endpoints[link].host) or networks.own_host_alone(settings)


def join(
    rendezvous: Rendezvous, settings: Settings, processes: Processes, job: str, extension: Extension | None = None
) -> Any:
    """A link that has the ranks of a group. Collective.

    job: 32 hexadecimal digits, the same on all ranks, which name the link where they have none in common.
    extension: given on all ranks of an admission.
    """
    known, spaces, pids = processes
    common = next((each for each in known[0] if all(each in theirs for theirs in known)), None)
    if common and common in known_links(settings.key):
        link = _links[common]
        for rank, pid in pids.items():
            link.introduce(known[rank][common], pid)
        return link
    space = spaces[rendezvous.rank]
    all_near = bool(space) and len(set(spaces)) == 1
    if extension:
        own = extension.link and _endpoints[extension.link]
        offered = own.layout if own and own.setup == _setup(settings, space) else None
        if layout := extension.agree(rendezvous, offered, all_near):
            extension.name = job
            return _connect(rendezvous, settings, processes, layout, extension.link)
    link = _links[job] = _connect(rendezvous, settings, processes, Layout(job, all_near, range(rendezvous.size)))
    return link


def keep(link: Any | None, extension: Extension) -> None:
    """An admission has succeeded. An extended link gets a new name, since former members do not know the newcomers."""
    if link:
        link.lingers = True
    if extension.name:
        for name in [name for name, each in _links.items() if each is link]:
            del _links[name]
        _links[extension.name] = link


def _setup(settings: Settings, space: str) -> tuple[object, ...]:
    """What a link is made with and cannot change later, although a running job can."""
    return space, settings.key.guard or (settings.key.secret, settings.key.encrypts), limits_of(settings, "tcp")


def _uses_tls(key: Key, layout: Layout) -> bool:
    return bool(key.guard) or (key.encrypts and not layout.is_local)


def _key(key: Key, layout: Layout) -> bytes:
    """With TLS it follows from the secret only by the slow hash, and with certificates not at all."""
    secret = b"" if key.guard else key.shared_key() if _uses_tls(key, layout) else os.fsencode(key.secret)
    return hmac.digest(secret, b"pycoll link " + bytes.fromhex(layout.job), "sha256")


def _key_check(key: Key, layout: Layout) -> str:
    """Equal for ranks that will accept each other. Those of a secure job have compared their CAs already."""
    return hmac.digest(_key(key, layout), b"pycoll key check", "sha256")[:8].hex()


def _listen(settings: Settings, layout: Layout, rank: int, space: str) -> Any:
    """A link in which this process has that rank, and no connection yet."""
    hosts, rails, bound = _addresses(settings)  # which also checks the names where they are not needed
    if layout.is_local or settings.ports:
        hosts, rails, bound = [_LOOPBACK], [], [_LOOPBACK]
    tls = settings.key.tls_context() if _uses_tls(settings.key, layout) else None
    link = _core.TcpLink(_key(settings.key, layout), rank, layout.size, limits_of(settings, "tcp"), bound or [""], tls)
    link.lingers = not settings.tentative
    unbound = [host for host in _core.own_hosts("") if host not in bound] if bound else []
    sites, doors = [[socket.gethostname(), hosts, rails, unbound]] * 2, [link.port, "", link.port, "", 0]
    external = []
    if shared := None if layout.is_local else share(settings.ports, link.adopt):
        sites[0] = [socket.gethostname(), shared.inner_hosts, [], []]
        doors = [shared.inner_port, shared.prefix.decode(), link.port, "", shared.port]
        external = shared.hosts if settings.ports and settings.ports.host else []
    _endpoints[link] = _Endpoint(layout, _setup(settings, space), sites, doors, external, tls is not None)
    return link


def _gather_places(
    rendezvous: Rendezvous, settings: Settings, spaces: list[str], layout: Layout, link: Any
) -> tuple[Any, list[Any], Sequence[str]]:
    """Grows the link, or makes one if it is None. Collective.

    Returns it, the places of its ranks, and the interfaces by which this rank's data leave at the same time.
    What is wrong on one rank, such as an interface that it does not have, all raise.
    """
    space, wrong, check, announced = spaces[rendezvous.rank], ["", ""], "", networks.Announcement()
    try:
        check = _key_check(settings.key, layout)
        if rendezvous.size > FEW:
            _want_descriptors(rendezvous.size)
        link = link or _listen(settings, layout, layout.ranks[rendezvous.rank], space)
        link.grow(layout.size)  # No newcomer dials before all members have used its number up.
        if not layout.is_local:
            end = _endpoints[link]
            announced = networks.announce(settings, rendezvous.hosts, end.sites[0][1], end.external)
    except errors.Error as error:
        wrong = [type(error).__name__, str(error) + f"; {THREAD_LIMITS}" * ("start the thread" in str(error))]
    sites, doors = (_endpoints[link].sites, _endpoints[link].doors) if link else ([], [])
    record = {"check": check, "wrong": wrong, "sites": sites, "announced": announced}
    facts, all_doors = allgather_records(rendezvous, record, doors)
    _want_all_well(facts)
    places: list[Any] = [("", [], 0, [], [], "", [])] * layout.size  # Former members have none.
    common = _common_rails([fact["sites"][0][2] for fact in facts])
    far = {
        rank: networks.Announcement(*fact["announced"])
        for rank, fact, other in zip(layout.ranks, facts, spaces, strict=True)
        if not space or other != space
    }
    on_first_host = {rank for rank, other in zip(layout.ranks, spaces, strict=True) if other == spaces[0]}
    named = networks.named_hosts(announced, far, on_first_host)
    if not _endpoints[link].host:
        _endpoints[link] = _endpoints[link]._replace(host=networks.own_host(announced, far.values()))
    for rank, fact, doors in zip(layout.ranks, facts, all_doors, strict=True):
        is_near = rank not in far
        name, hosts, rails, unbound = fact["sites"][is_near]
        rails = [rails[index] for index in common] if settings.spreads else list(filter(None, rails))
        first = [] if is_near else [(host, doors[4]) for host in far[rank].external]
        first += [(host, doors[0]) for host in named.get(rank, ())]
        places[rank] = name, hosts, doors[2 * is_near], rails, unbound, doors[2 * is_near + 1], first
    own = [settings.interface.split(",")[index] for index in common] if settings.spreads else settings.interfaces
    return link, places, () if layout.is_local or settings.ports else own


def _common_rails(rails: list[list[str]]) -> list[int]:
    """The places in the ranks' lists at which all have an address, if there are several. Gloo pairs them so, too."""
    common = [index for index, hosts in enumerate(zip(*rails, strict=False)) if all(hosts)]
    return common if len(common) > 1 else []


def _connect(rendezvous: Rendezvous, settings: Settings, processes: Processes, layout: Layout, link: Any = None) -> Any:
    """Returns the link, connected to its new neighbours. Collective. link: a member's, which is to be extended."""
    link, places, interfaces = _gather_places(rendezvous, settings, processes.spaces, layout, link)
    if guard := settings.key.guard:
        from .link_certificates import pin_announced, pin_relayed  # Only a secure job needs `cryptography`.

        certificate = guard.certificate
        if rendezvous.proves_key:
            pin_announced(link, guard, rendezvous, layout.ranks, rendezvous.allgather(certificate))
    for rank, pid in processes.pids.items():  # First, since heartbeats among a node's many ranks would hold it up.
        link.introduce(layout.ranks[rank], pid)
    link.connect(places, interfaces, layout.first_new)
    _await_joined(link, rendezvous, layout.ranks, [places[rank][0] for rank in layout.ranks], settings)
    _time_idle_link(link)
    if guard:
        if not rendezvous.proves_key:
            pin_relayed(link, guard, rendezvous, certificate, settings.timeout)
        guard.add_link(link, certificate)
        link.forbid_plaintext()
    return link


def _time_idle_link(link: Any) -> None:
    """The first round trips were timed behind the rendezvous's own bytes, which make a slow link look far."""
    for _ in range(_PINGS):
        if not _NEAR < (trip := link.round_trip) < _FAR:
            return
        link.ping()
        time.sleep(trip)


def make_room(size: int) -> None:
    """Raises the soft limit of descriptors to what a rank may use, if it talks to all of so many."""
    allow_descriptors(_DESCRIPTORS * size + _SPARE)


def _want_descriptors(size: int) -> None:
    """Raises TransportError if the hard limit is too low for the connections that a rank cannot do without."""
    make_room(size)
    if lacking := allow_descriptors(_PER_DOUBLING * (size - 1).bit_length()):
        most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        raise errors.TransportError(
            f"init: a job of {size} ranks needs {most + lacking} file descriptors per rank, and host "
            f"{socket.gethostname()} allows {most}; wanted a higher `ulimit -Hn`"
        )


def _await_joined(
    link: Any, rendezvous: Rendezvous, ranks: Sequence[int], hosts: list[str], settings: Settings
) -> None:
    """Collective; raises TransportError on all ranks if two cannot reach each other, whichever of them dials.

    Between two rounds the ranks meet. That takes as long as an outage does, and shows that all are running, so what is
    left after a few rounds is a fault of the network's set-up. ranks: in the link, of those of the rendezvous.
    """
    sentence, crowd, is_local = "", _SECURE_CROWD if is_encrypted(link) else _CROWD, _endpoints[link].layout.is_local
    for attempt in range(_ROUNDS):
        missing = link.await_joined(min(_ROUND * max(1, rendezvous.size / crowd), settings.timeout / (_ROUNDS + 1)))
        missing = [(ranks.index(rank), trouble) for rank, trouble in missing if rank in ranks]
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
        sentence += f"; {PAIR_REMEDIES}" * ("MTU" not in troubles[pair[0]][pair[1]] and not is_local)
        if attempt == 0 and rendezvous.rank == pair[0]:
            log.warning("%s; retrying", sentence)
    raise errors.TransportError(sentence)


def _want_all_well(facts: list[dict[str, Any]]) -> None:
    for rank, fact in enumerate(facts):
        name, sentence = fact["wrong"]
        if name:
            raise getattr(errors, name)(f"{sentence} (on rank {rank})")
    for rank, fact in enumerate(facts):
        if fact["check"] != facts[0]["check"]:
            raise errors.MismatchError(f"init: rank {rank} and rank 0 do not accept each other: {keys_differ()}")


def boot_id() -> str:
    """Raises OSError. A Path and a text file would take several times as long."""
    with open("/proc/sys/kernel/random/boot_id", "rb", buffering=0) as file:  # noqa: PTH123
        return file.read(64).decode()


def network_namespace() -> str:
    """Equal for ranks that share a loopback interface; "" where the system does not tell.

    The addresses count too, because virtual machines that were cloned while running have the same boot id.
    """
    try:
        facts = [boot_id(), os.readlink("/proc/thread-self/ns/net"), _core.own_hosts("")]  # noqa: PTH115
    except OSError, errors.Error:
        return ""
    return hashlib.sha256(json.dumps(facts).encode()).hexdigest()[:32]


def _addresses(settings: Settings) -> tuple[list[str], list[str], list[str]]:
    """Those that others call, those that data go to at the same time, and those to listen at (none: all)."""
    rails = [_core.own_hosts(name)[0] for name in settings.interfaces]
    names = settings.interface or ",".join(settings.interfaces)
    hosts = _core.own_hosts(names)
    bound = list(dict.fromkeys(hosts + rails)) if names else []
    return hosts, [_rail_of(name) for name in names.split(",")] if settings.spreads else rails, bound


def _rail_of(interface: str) -> str:
    """Its first address; "" if this host lacks it, or if no other could call there."""
    try:
        host = _core.own_hosts(interface)[0]
    except errors.InvalidArgument:
        return ""
    return "" if is_loopback(host) else host


def forget_links() -> None:
    """The next group makes a new link: in those that there are, the others count this process as lost."""
    _links.clear()


def linger() -> None:
    """At exit: until what this process has sent has arrived."""
    for link in list(_links.values()):
        link.linger()
