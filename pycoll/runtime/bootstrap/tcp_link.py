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
from .rendezvous import MAX_DIRECT, Rendezvous, allgather_records

_LOOPBACK = "127.0.0.1"
# A round trip between these two bounds, in seconds, is measured again up to this many times.
_MOST_PINGS, _SHORT_TRIP, _LONG_TRIP = 4, 200e-6, 0.03
# init() gives up on a pair without a connection after this many rounds of this many seconds.
_CONNECT_ROUNDS, _CONNECT_ROUND_SECONDS = 3, 4.0
_MANY_RANKS = 128  # Above this many ranks, a round is longer in proportion, since they may share a few cores.
_MANY_TLS_RANKS = 32  # It is lower with TLS, whose handshakes take milliseconds of CPU time.
# descriptors for each possible peer, and for unknown clients and the program
_DESCRIPTORS_PER_PEER, _SPARE_DESCRIPTORS = 4, 256
# descriptors for the neighbours at each power-of-two distance, for control and one group's data
_DESCRIPTORS_PER_DISTANCE = 8


class Processes(NamedTuple):
    """The facts that a new group's ranks have reported about their processes."""

    known: list[dict[str, int]]  # every rank's own rank in each of its known_links()
    spaces: list[str]  # every rank's network_namespace()
    pids: dict[int, int]  # by rank, for the ranks of this node


class _Endpoint(NamedTuple):
    """This process's end of a link."""

    layout: Layout  # the layout with which it entered the link
    setup: tuple[object, ...]
    sites: list[Any]  # Its addresses for ranks in other network namespaces, and for those in its own.
    ports: list[Any]  # Its port and prefix for each of the two, and its external port.
    external: list[str]  # The addresses of PYCOLL_ADDRESS.
    is_encrypted: bool
    host: str = ""  # Its address on the job's network, if that is known.


#: This process's links, by name. Groups that are made without a parent find theirs here.
_links: weakref.WeakValueDictionary[str, Any] = weakref.WeakValueDictionary()
_endpoints: weakref.WeakKeyDictionary[Any, _Endpoint] = weakref.WeakKeyDictionary()


def known_links(key: Key) -> dict[str, Any]:
    """Returns this process's TCP links, by name, that are encrypted and authenticated as far as `key` requires.

    A caller that advertises them to other ranks must hold on to the result, since another thread may close a link's
    last group, which would free the link.
    """
    return {name: link for name, link in _links.items() if _is_secure_enough(link, key)}


def _is_secure_enough(link: Any, key: Key) -> bool:
    if key.guard:
        return key.guard.has_link(link)
    return not key.encrypts or is_encrypted(link) or _endpoints[link].layout.is_local


def is_encrypted(link: Any | None) -> bool:
    return link is not None and _endpoints[link].is_encrypted


def own_host(link: Any | None, settings: Settings) -> str:
    """Returns this process's address on the job's network, or "" if that is unknown."""
    return (link is not None and _endpoints[link].host) or networks.own_host_alone(settings)


def join(
    rendezvous: Rendezvous, settings: Settings, processes: Processes, job: str, extension: Extension | None = None
) -> Any:
    """Returns a TCP link that connects a group's ranks, reusing or extending an existing one if possible. Collective.

    job: 32 hexadecimal digits, the same on all ranks, which name the link if it is new or extended.
    extension: given on all ranks when new ranks join a running job.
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
        offered = own.layout if own and own.setup == _fixed_settings(settings, space) else None
        if layout := extension.agree(rendezvous, offered, all_near):
            extension.name = job
            return _connect(rendezvous, settings, processes, layout, extension.link)
    link = _links[job] = _connect(rendezvous, settings, processes, Layout(job, all_near, range(rendezvous.size)))
    return link


def keep(link: Any | None, extension: Extension) -> None:
    """Makes the TCP link permanent once new ranks have joined the job, so that closing it waits for unsent data.

    An extended link gets a new name, since former members, which still know the old name, do not know the new ranks.
    """
    if link:
        link.lingers = True
    if extension.name:
        for name in [name for name, each in _links.items() if each is link]:
            del _links[name]
        _links[extension.name] = link


def _fixed_settings(settings: Settings, space: str) -> tuple[object, ...]:
    """Returns the settings that cannot change once a link exists. A link is extended only if they still match."""
    return space, settings.key.guard or (settings.key.secret, settings.key.encrypts), limits_of(settings, "tcp")


def _uses_tls(key: Key, layout: Layout) -> bool:
    return bool(key.guard) or (key.encrypts and not layout.is_local)


def _derive_link_key(key: Key, layout: Layout) -> bytes:
    """Derives the link's key from the job's key.

    With pre-shared-key TLS it uses the stretched secret (Key.shared_key()), without TLS the raw secret, and with
    certificates no secret.
    """
    secret = b"" if key.guard else key.shared_key() if _uses_tls(key, layout) else os.fsencode(key.secret)
    return hmac.digest(secret, b"pycoll link " + bytes.fromhex(layout.job), "sha256")


def _link_key_hash(key: Key, layout: Layout) -> str:
    """Returns a short hash of the link's key, which ranks compare to check that they will accept each other.

    The ranks of a secure job have compared their CAs already.
    """
    return hmac.digest(_derive_link_key(key, layout), b"pycoll key check", "sha256")[:8].hex()


def _listen(settings: Settings, layout: Layout, rank: int, space: str) -> Any:
    """Returns a new _core.TcpLink that listens but has no connections yet.

    rank: this process's number in the link. space: its network_namespace().
    """
    hosts, rails, bound = _addresses(settings)  # This also validates the interface names when they are not needed.
    if layout.is_local or settings.ports:
        hosts, rails, bound = [_LOOPBACK], [], [_LOOPBACK]
    tls = settings.key.tls_context() if _uses_tls(settings.key, layout) else None
    link = _core.TcpLink(
        _derive_link_key(settings.key, layout), rank, layout.size, limits_of(settings, "tcp"), bound or [""], tls
    )
    link.lingers = not settings.tentative
    unbound = [host for host in _core.own_hosts("") if host not in bound] if bound else []
    sites, ports = [[socket.gethostname(), hosts, rails, unbound]] * 2, [link.port, "", link.port, "", 0]
    external = []
    if shared := None if layout.is_local else share(settings.ports, link.adopt):
        sites[0] = [socket.gethostname(), shared.inner_hosts, [], []]
        ports = [shared.inner_port, shared.prefix.decode(), link.port, "", shared.port]
        external = shared.hosts if settings.ports and settings.ports.host else []
    _endpoints[link] = _Endpoint(layout, _fixed_settings(settings, space), sites, ports, external, tls is not None)
    return link


def _gather_addresses(
    rendezvous: Rendezvous, settings: Settings, spaces: list[str], layout: Layout, link: Any
) -> tuple[Any, list[Any], Sequence[str]]:
    """Creates the TCP link, or grows `link` to the layout's size, and exchanges the ranks' addresses. Collective.

    Returns the link, the addresses of its ranks, and the interfaces across which this rank stripes its data. An error
    on one rank, such as a missing interface, is raised on all.
    spaces: each rank's network_namespace().
    """
    space, failure, check, announced = spaces[rendezvous.rank], ["", ""], "", networks.Announcement()
    try:
        check = _link_key_hash(settings.key, layout)
        if rendezvous.size > MAX_DIRECT:
            _check_descriptor_limit(rendezvous.size)
        link = link or _listen(settings, layout, layout.ranks[rendezvous.rank], space)
        link.grow(layout.size)  # No newcomer connects before all members have reserved its number.
        if not layout.is_local:
            end = _endpoints[link]
            announced = networks.announce(settings, rendezvous.hosts, end.sites[0][1], end.external)
    except errors.Error as error:
        failure = [type(error).__name__, str(error) + f"; {THREAD_LIMITS}" * ("start the thread" in str(error))]
    sites, ports = (_endpoints[link].sites, _endpoints[link].ports) if link else ([], [])
    record = {"check": check, "wrong": failure, "sites": sites, "announced": announced}
    facts, all_ports = allgather_records(rendezvous, record, ports)
    _raise_reported_errors(facts)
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
    for rank, fact, ports in zip(layout.ranks, facts, all_ports, strict=True):
        is_near = rank not in far
        name, hosts, rails, unbound = fact["sites"][is_near]
        rails = [rails[index] for index in common] if settings.spreads else list(filter(None, rails))
        first = [] if is_near else [(host, ports[4]) for host in far[rank].external]
        first += [(host, ports[0]) for host in named.get(rank, ())]
        places[rank] = name, hosts, ports[2 * is_near], rails, unbound, ports[2 * is_near + 1], first
    own = [settings.interface.split(",")[index] for index in common] if settings.spreads else settings.interfaces
    return link, places, () if layout.is_local or settings.ports else own


def _common_rails(rails: list[list[str]]) -> list[int]:
    """Returns the positions in the interface list at which every rank has an address, or [] if fewer than two.

    rails: for each rank, the address of each interface that it lists, or "". Gloo also pairs interfaces by position.
    """
    common = [index for index, hosts in enumerate(zip(*rails, strict=False)) if all(hosts)]
    return common if len(common) > 1 else []


def _connect(rendezvous: Rendezvous, settings: Settings, processes: Processes, layout: Layout, link: Any = None) -> Any:
    """Connects a TCP link to its new neighbours, and returns it. Collective.

    link: a member's existing link to extend, or None to create one.
    """
    link, places, interfaces = _gather_addresses(rendezvous, settings, processes.spaces, layout, link)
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
    """Measures the round trip again on the idle link.

    The first measurements queued behind the rendezvous's traffic, which overstates the latency of a slow link.
    """
    for _ in range(_MOST_PINGS):
        if not _SHORT_TRIP < (trip := link.round_trip) < _LONG_TRIP:
            return
        link.ping()
        time.sleep(trip)


def make_room(size: int) -> None:
    """Increases the soft limit on file descriptors, so that this rank can connect to all `size` ranks."""
    allow_descriptors(_DESCRIPTORS_PER_PEER * size + _SPARE_DESCRIPTORS)


def _check_descriptor_limit(size: int) -> None:
    """Raises TransportError if the hard limit on file descriptors is too low for a rank's essential connections.

    It first lifts the soft limit as far as a job of `size` ranks may need.
    """
    make_room(size)
    if lacking := allow_descriptors(_DESCRIPTORS_PER_DISTANCE * (size - 1).bit_length()):
        most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        raise errors.TransportError(
            f"init: a job of {size} ranks needs {most + lacking} file descriptors per rank, and host "
            f"{socket.gethostname()} allows {most}; wanted a higher `ulimit -Hn`"
        )


def _await_joined(
    link: Any, rendezvous: Rendezvous, ranks: Sequence[int], hosts: list[str], settings: Settings
) -> None:
    """Waits until every rank is connected to its neighbours in the TCP link. Collective.

    Raises TransportError on all ranks if two cannot reach each other in either direction. The ranks synchronize over
    the rendezvous after each round of attempts. That waits out a network outage and shows that all ranks are running,
    so a failure that persists for a few rounds means that the network is misconfigured.

    ranks: each rendezvous rank's number in the link.
    hosts: each rendezvous rank's host name, for the error message.
    """
    message = ""
    many_ranks = _MANY_TLS_RANKS if is_encrypted(link) else _MANY_RANKS
    is_local = _endpoints[link].layout.is_local
    for attempt in range(_CONNECT_ROUNDS):
        missing = link.await_joined(
            min(_CONNECT_ROUND_SECONDS * max(1, rendezvous.size / many_ranks), settings.timeout / (_CONNECT_ROUNDS + 1))
        )
        missing = [(ranks.index(rank), trouble) for rank, trouble in missing if rank in ranks]
        reports = rendezvous.allgather(json.dumps(missing).encode() if missing else b"")
        troubles = {rank: dict(json.loads(each)) for rank, each in enumerate(reports) if each}
        pairs = [(rank, other) for rank, found in troubles.items() for other in found]
        if not pairs:
            return
        pair = max(pairs, key=lambda each: "MTU" in troubles[each[0]][each[1]])
        name = {rank: f"rank {rendezvous.world_rank(rank)} on host {hosts[rank]}" for rank in pair}
        message = "init: " + ", and ".join(
            f"{name[one]} cannot reach {name[other]} ({troubles[one][other] or 'no answer yet'})"
            for one, other in (pair, pair[::-1])
            if other in troubles.get(one, ())
        )
        message += f"; {PAIR_REMEDIES}" * ("MTU" not in troubles[pair[0]][pair[1]] and not is_local)
        if attempt == 0 and rendezvous.rank == pair[0]:
            log.warning("%s; retrying", message)
    raise errors.TransportError(message)


def _raise_reported_errors(facts: list[dict[str, Any]]) -> None:
    for rank, fact in enumerate(facts):
        name, message = fact["wrong"]
        if name:
            raise getattr(errors, name)(f"{message} (on rank {rank})")
    for rank, fact in enumerate(facts):
        if fact["check"] != facts[0]["check"]:
            raise errors.MismatchError(f"init: rank {rank} and rank 0 do not accept each other: {keys_differ()}")


def boot_id() -> str:
    """Returns the kernel's boot id. Raises OSError. Path.read_text() would take several times as long."""
    with open("/proc/sys/kernel/random/boot_id", "rb", buffering=0) as file:  # noqa: PTH123
        return file.read(64).decode()


def network_namespace() -> str:
    """Returns an id that is equal for ranks that share a loopback interface, or "" if the system hides it.

    The addresses count too, because virtual machines that were cloned while running have the same boot id.
    """
    try:
        facts = [boot_id(), os.readlink("/proc/thread-self/ns/net"), _core.own_hosts("")]  # noqa: PTH115
    except OSError, errors.Error:
        return ""
    return hashlib.sha256(json.dumps(facts).encode()).hexdigest()[:32]


def _addresses(settings: Settings) -> tuple[list[str], list[str], list[str]]:
    """Returns three lists of this host's addresses: to announce, to stripe data across, and to bind (empty: all)."""
    rails = [_core.own_hosts(name)[0] for name in settings.interfaces]
    names = settings.interface or ",".join(settings.interfaces)
    hosts = _core.own_hosts(names)
    bound = list(dict.fromkeys(hosts + rails)) if names else []
    return hosts, [_rail_address_of(name) for name in names.split(",")] if settings.spreads else rails, bound


def _rail_address_of(interface: str) -> str:
    """Returns the interface's first address, or "" if this host lacks the interface or it is a loopback one."""
    try:
        host = _core.own_hosts(interface)[0]
    except errors.InvalidArgument:
        return ""
    return "" if is_loopback(host) else host


def forget_links() -> None:
    """Forgets all TCP links, so that the next group creates a new one. For a rank that its peers consider lost."""
    _links.clear()


def linger() -> None:
    """Waits at exit until all data that this process has sent have arrived."""
    for link in list(_links.values()):
        link.linger()
