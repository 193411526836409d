"""Builds a group of processes: finds their nodes, shares memory within each, and links them by MPI or TCP."""

import math
import os
import re
import secrets
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial, reduce
from operator import or_
from typing import Any, NamedTuple

from ... import _core
from ...base.device_arrays import has_kernels
from ...base.logger import counted, log
from ...errors import Error, InvalidArgument, MismatchError, TransportError
from ..environment import launcher
from ..environment.cgroup import cpu_quotas, granted_cpus
from ..environment.link_speed import LinkSpeed, rounded_trip
from ..environment.settings import Settings
from ..environment.sites import own_entries, own_site, warn_of_case, warn_of_unmatched, warn_of_unnamed
from ..monitor.journal import journal
from ..monitor.observer import observer
from ..security.user_key import key_file
from .codec_threads import Allowance, set_codec_threads
from .key_agreement import KeyAgreement
from .link_extension import Extension
from .rendezvous import CheckedRendezvous, Rendezvous, allgather_records
from .roster import Peer, Roster, found_site, found_speed
from .segment import SharedSegment
from .site_link import site_link
from .tcp_link import Processes, boot_id, is_encrypted, join, known_links, network_namespace

SLOW_NETWORK = 0  # It is MpiNetwork::slow.
_MOST_OVERFLOW = 1 << 30  # bytes of a rank's messages that wait in shared memory for busy neighbours
_FAST_MPI_RATE = 400e6  # Above this rate in bytes a second, only the MPI probe can find the fastest protocol.
_BOOT_ID = re.compile(r" [0-9a-f]{8}-[0-9a-f-]{27} ")  # matches the boot id in a node_key()


@dataclass(frozen=True)
class Group:
    """The transports and the roster (the facts about all ranks) from which a _core.Communicator is made.

    node: the shared-memory transport within this node.
    world: the MPI or TCP transport among all ranks, or None if they use only shared memory.
    """

    node: Any
    world: Any | None
    roster: Roster
    settings: Settings
    id: str  # the same on all its ranks
    transcript: bytes = b""  # the hash of an encrypted job's plaintext rendezvous, which the ranks must still compare
    offload: Any | None = None  # _mpi.Collectives, if algo="mpi" can run
    site_search: str = ""  # If set, the communicator must search for its sites under this name.
    has_crowded_node: bool = False  # Some node has more ranks than cores. All ranks find the same.
    pair_to_probe: tuple[int, ...] = ()  # The communicator is to time the link between these two ranks.
    round_trip: float = 0.0  # The longest that the kernels have measured, in seconds. It is 0 over MPI.
    tcp_ranks: Sequence[int] = ()  # each rank's number in the TCP link, if that carries the data
    lossless: str = "off"  # the mode of the world's compression


class _ProcessInfo(NamedTuple):
    """The facts that a rank sends about its own process when a group is formed, as opposed to those about its node.

    monitor: the name, port and token of the rank's monitoring server, or empty if it has none.
    """

    pid: int
    started: int
    program: int
    mpi_rank: int | None
    tcp_links: dict[str, int]
    monitor: list[Any]


def describe_job() -> bytes:
    """Returns the monitor's description of the job for a remote client. Raises LookupError without a monitor."""
    if not (own_observer := observer()):
        raise LookupError("this rank has no monitor")
    return own_observer.describe_job(is_local=False)


def node_key() -> str:
    """Returns a key that is equal for processes with the same kernel, PID and IPC namespaces, and host name.

    Only such processes can share memory. If /proc is partly hidden or not mounted, the key holds fewer facts, and a
    mismatch shows only when the ranks try to open each other's memory.
    """
    boot = _read_if_visible(boot_id)
    spaces = [_read_if_visible(partial(os.readlink, f"/proc/self/ns/{kind}")) for kind in ("pid", "ipc")]
    return " ".join([socket.gethostname(), boot, *spaces])


def _read_if_visible(read: Callable[[], object]) -> str:
    try:
        return str(read()).strip()
    except FileNotFoundError, PermissionError:
        return "hidden"


def make_group(
    rendezvous: Rendezvous, settings: Settings, link: Any | None = None, extension: Extension | None = None
) -> Group:
    """Forms a group of processes that do not know each other yet. Collective over the rendezvous.

    link: the _mpi.Link that has all these ranks, if MPI started them.
    extension: given when new ranks join a running job, whose TCP link is then extended if possible.

    Raises on every rank: InvalidArgument if any rank's settings are invalid, MismatchError if the ranks' settings
    differ, and TransportError if any rank fails to set up its transports.
    """
    with rendezvous.series():
        return _make_group(rendezvous, settings, link, extension)


def _make_group(rendezvous: Rendezvous, settings: Settings, link: Any | None, extension: Extension | None) -> Group:
    if settings.warning and rendezvous.rank == 0:
        log.warning("%s", settings.warning)
    guard, agreement, checked = settings.key.guard, KeyAgreement(settings.key), None
    if rendezvous.size > 1 and not rendezvous.proves_key:
        rendezvous = checked = CheckedRendezvous(rendezvous)
    own_observer = None if settings.refusal else observer(settings.trace)
    tcp_links = known_links(settings.key)  # This keeps them open until join() has chosen one.
    facts, processes = _gather_facts(
        rendezvous, settings, link, tcp_links, agreement, own_observer and own_observer.card()
    )
    numbers = list(map(rendezvous.world_rank, range(rendezvous.size)))
    sites, must_search = _sites_of(facts, is_admission=extension is not None)
    must_search = must_search and not settings.speed
    speed = settings.speed or _known_speed(facts, is_admission=extension is not None)
    if rendezvous.rank == 0 and rendezvous.size > 1:
        warn_of_case(frozenset(fact["site"] for fact in facts))
        if extension and len(set(sites)) > 1:
            warn_of_unnamed([fact["host"] for fact in facts], [fact["site"] for fact in facts])
        if not facts[0]["first_group"]:  # A later group may have only some of the job's hosts.
            warn_of_unmatched(settings.sites, set(map(str, numbers)).union(*(fact["site_entries"] for fact in facts)))
    peers = list(map(_make_peer, numbers, facts, processes, sites, strict=True))
    if link and not all(fact["mpi_threads"] for fact in facts):
        link.forbid_threads()
    avoids_mpi = bool(guard) or settings.avoids_mpi
    roster = Roster(
        peers, facts[0]["first_group"], link, avoids_mpi=avoids_mpi, found_speedup=_speedup_of(facts, sites)
    )
    roster = replace(roster, speed=speed)
    if not (extension or must_search or any(roster.site_of())) and _are_in_one_site(facts):
        roster = roster.inside_site()
    transport, neighbours = roster.transport(settings.transport), roster.neighbours(rendezvous.rank)
    if link and not avoids_mpi and transport == "tcp" and settings.transport == "auto" and rendezvous.rank == 0:
        _warn_of_tcp(roster.why_not_mpi())
    if not (extension or settings.join):  # Newcomers have the members' key.
        agreement.finish(rendezvous, settings, facts, link if transport == "mpi" else None)
    if own_observer:
        cards = {
            number: (process.monitor[0], fact["hosts"], *process.monitor[1:], fact["clock"])
            for number, fact, process in zip(numbers, facts, processes, strict=True)
            if process.monitor
        }
        own_observer.introduce(cards, len(neighbours) < len(peers), settings.key)
    if link:
        for peer, process in zip(peers, processes, strict=True):
            is_here = peer.node == peers[rendezvous.rank].node
            link.introduce(process.mpi_rank, process.pid if is_here else 0, process.started)
        if transport == "mpi" and settings.speed and settings.speed.rate < _FAST_MPI_RATE:
            link.network, link.rate = SLOW_NETWORK, settings.speed.rate
        elif transport == "mpi" and rendezvous.size == link.size:
            # A host's link is measured by one of its ranks.
            probers = list({peer.node: peer.mpi_rank for peer in peers}.values())
            link.probe(probers if len(probers) > 1 else list(range(link.size)), settings.timeout)
    if transport == "tcp":
        known, spaces = [process.tcp_links for process in processes], [fact["network"] for fact in facts]
        pids = {rank: processes[rank].pid for rank in neighbours}
        tcp_link = join(rendezvous, settings, Processes(known, spaces, pids), facts[0]["job"], extension)
        roster = replace(roster, tcp_link=tcp_link)
    if guard and not settings.tentative:  # Newcomers inherit the lists once they are admitted.
        guard.compare_revocations(fact["revocations"] for fact in facts)
    if guard and rendezvous.rank == neighbours[0] and not (settings.tentative or settings.join):
        guard.record(
            "start", ranks=rendezvous.size, nodes=len(roster.nodes()), parties=guard.parties_in(roster.tcp_link)
        )
    # These unencrypted algorithms then run only if the user names them.
    plaintext = ("nccl", "mpi") if is_encrypted(roster.tcp_link) and len(roster.nodes()) > 1 else ()
    rules = [tuple(rule) for rule in facts[0]["rules"] if rule[1] == "shm" or rule[4] not in plaintext]
    settings = replace(settings, rules=rules, warning="")
    group = connect(rendezvous, settings, roster, roster.shares_memory())
    group = replace(group, site_search=group.id) if must_search else group
    group = group if must_search or speed else replace(group, pair_to_probe=_pair_to_probe(facts, roster))
    group = with_site_probe(group)
    is_checked = guard or is_encrypted(roster.tcp_link)
    return replace(group, transcript=checked.transcript.digest()) if checked and is_checked else group


def _sites_of(facts: list[dict[str, Any]], *, is_admission: bool) -> tuple[list[str], bool]:
    """Returns each rank's site as far as it is known, and whether the sites must still be found by measuring links.

    A site is a set of hosts with no slow link between them. is_admission: new ranks are joining a running job.
    """
    named, found = [fact["site"] for fact in facts], [fact["found_site"] for fact in facts]
    # Two hosts have only one link, and processes of one network namespace have none.
    networks = {fact["network"] or fact["node"] for fact in facts}
    if any(named) and is_admission:
        return [name or each["site"] for name, each in zip(named, found, strict=True)], False
    if any(named) or len(networks) < 3:
        return named, False
    if all(each["search"] and each["search"] == found[0]["search"] for each in found):
        return [each["site"] for each in found], False
    return named, not is_admission or any(each["is_split"] for each in found)  # A flat job's joins stay quick.


def _speedup_of(facts: list[dict[str, Any]], sites: list[str]) -> float:
    """Returns how many times faster links are inside sites than between them, or infinity if that is unknown.

    The ratio comes from PYCOLL_SITES or from an earlier measurement of the sites.
    """
    reused = (fact["found_site"]["speedup"] for fact, site in zip(facts, sites, strict=True) if site != fact["site"])
    return min(filter(None, [*reused, *(fact["site_speedup"] for fact in facts)]), default=math.inf)


def _known_speed(facts: list[dict[str, Any]], *, is_admission: bool) -> LinkSpeed | None:
    """Returns the link speed if one earlier probe covered all these ranks, else None.

    Ranks that are joining the job inherit the members' result, so that joining needs no new probe.
    """
    found = [fact["found_speed"] for fact in facts if fact["found_speed"]["probe"] or not is_admission]
    if not found or not found[0]["probe"] or not (is_admission or all(each == found[0] for each in found)):
        return None
    found_speed.update(found[0])
    return LinkSpeed(*found[0]["speed"])


def _are_in_one_site(facts: list[dict[str, Any]]) -> bool:
    """Whether these ranks come from one site of a job that has several."""
    return all(fact["own_site"] and fact["own_site"] == facts[0]["own_site"] for fact in facts)


def with_site_probe(group: Group) -> Group:
    """Returns the group with `pair_to_probe` set if it spans several hosts of one site whose link speed is unknown."""
    roster = group.roster
    if not roster.outer_speed or roster.speed or len(roster.nodes()) == 1:
        return group
    return replace(group, pair_to_probe=(0, roster.ranks_by_node()[1][0]))


def _pair_to_probe(facts: list[dict[str, Any]], roster: Roster) -> tuple[int, ...]:
    """Returns the two ranks whose link speed is to be measured, or () if no network link lies between any ranks.

    They are rank 0 and the first rank of another site, or the first rank of another host if there is only one site.
    """
    networks, sites = [fact["network"] or fact["node"] for fact in facts], roster.site_of()
    others = [rank for rank, network in enumerate(networks) if network != networks[0]]
    return (0, min(others, key=lambda rank: sites[rank] == 0)) if others and len(roster.nodes()) > 1 else ()


@cache
def _warn_of_tcp(why: str) -> None:
    log.warning("init: using TCP between hosts, because %s", why)


def connect(rendezvous: Rendezvous, settings: Settings, roster: Roster, shares_memory: bool) -> Group:
    """Sets up shared memory and transports for a roster's ranks, and returns the Group. Collective over the rendezvous.

    shares_memory: whether any node has several ranks, as for SharedSegment.
    Raises TransportError on every rank if the setup fails on any.
    """
    rank, members = rendezvous.rank, [peer.member for peer in roster.peers]
    transport, neighbours = roster.transport(settings.transport), roster.neighbours(rank)
    link = {"mpi": roster.link, "tcp": roster.tcp_link}.get(transport)
    # This is only address space. A smaller budget still leaves each sender its least credit, which has to fit.
    overflow = min(max(settings.message_buffer, Settings.message_buffer), _MOST_OVERFLOW)
    nbytes = _core.ShmTransport.segment_bytes(len(neighbours), len(neighbours) < len(members), overflow)
    shared = SharedSegment("init", rendezvous.allgather, rank, neighbours[0], nbytes, shares_memory)
    address = None
    with shared.collecting_errors():
        address = link and (link.rank, link.new_inbox())
    own_cores = sorted(os.sched_getaffinity(0))
    if link and transport == "tcp":
        measured = round(site_link.round_trip if roster.outer_speed else link.round_trip, 6)
    else:
        measured = link and link.network
    note = [address, measured, f"{sum(1 << core for core in own_cores):x}", "" if rank else secrets.token_hex(4)]
    note += [settings.mpi_zero_copy, site_link.known_speed(settings.speed) if roster.outer_speed and not rank else None]
    try:
        addresses, measurements, core_masks, names, zero_copies, speeds = zip(*shared.offer(note), strict=True)
        cores, is_throttled = _cores_of(neighbours, core_masks, roster)

        def on_node(segment: Any) -> Any:
            """Returns the shared-memory transport. Destroying it tells the other ranks that this rank has left."""
            return _core.ShmTransport(segment, neighbours.index(rank), [members[other] for other in neighbours], cores)

        memory, world = on_node(shared.open(leave=on_node)), None
    except Error:
        if link and address:
            link.drop_inbox(address[1])
        raise
    # Containers on one kernel are different nodes, but share its cores.
    boot = _BOOT_ID.search(roster.peers[rank].node)  # Reading the file again could fail for lack of a descriptor.
    sharers = [i for i, peer in enumerate(roster.peers) if boot[0] in peer.node] if boot else neighbours
    machine = {i: Allowance(int(core_masks[i], 16), roster.peers[i].quotas) for i in {*neighbours, *sharers}}
    set_codec_threads(settings.codec_threads, machine[rank], list(machine.values()))
    if is_throttled:
        memory.set_throttled()
    lossless = settings.lossless or "auto"
    if speeds[0] and not roster.speed:
        roster = replace(roster, speed=LinkSpeed(*speeds[0]))
    round_trip, tcp_ranks = 0.0, []
    if link and transport == "mpi":
        takes_devices = all(peer.mpi_devices for peer in roster.peers)
        network = min(int(each or 0) for each in measurements)
        world = link.transport(
            rank, members, addresses, memory, takes_devices, network, settings.mpi_zero_copy, all(zero_copies)
        )
        # A rank that lets MPI receive straight into its arrays has no buffer to decompress from.
        lossless = "off" if any(zero_copies) else lossless
        if roster.peers[rank].mpi_devices and has_kernels():
            link.follow_contexts()
    elif link:
        is_crowded = is_throttled or len(neighbours) > cores
        round_trip, tcp_ranks = max(measurements), [tcp_rank for tcp_rank, _ in addresses]
        # The order of some sums depends on this value, so PYCOLL_LINK must be able to reproduce it.
        usual = rounded_trip(round_trip) or round_trip
        trip = roster.speed.round_trip if settings.speed and roster.speed else usual
        world = link.transport(rank, members, addresses, memory, is_crowded, trip)
    if world:
        world.compression.set_mode(lossless)
    log.debug(
        "is rank %d of %d, rendezvous by %s, as pid %d on cores %s; shares %d bytes with ranks %s",
        *(rank, rendezvous.size, type(rendezvous).__name__, os.getpid(), own_cores, nbytes, neighbours),
    )
    if rank == 0:
        ranks, nodes = counted(rendezvous.size, "rank"), counted(len(roster.nodes()), "node")
        tls = " with TLS" if transport == "tcp" and is_encrypted(link) else ""
        log.info("%s on %s over %s%s, %s here", ranks, nodes, (world or memory).name, tls, counted(cores, "core"))
    offload = None
    if roster.link and not roster.why_not_mpi():
        ranks_in_mpi = [peer.mpi_rank for peer in roster.peers]
        offload = roster.link.offload(world or memory, ranks_in_mpi, int(names[0], 16), settings.mpi_zero_copy)
    roster = roster if roster.job else replace(roster, job=names[0])
    shared_nodes = (ranks for ranks in roster.ranks_by_node() if len(ranks) > 1)
    has_crowded_node = any(len(ranks) > _cores_of(ranks, core_masks, roster)[0] for ranks in shared_nodes)
    group = Group(memory, world, roster, settings, names[0], offload=offload, has_crowded_node=has_crowded_node)
    return replace(group, round_trip=round_trip, tcp_ranks=tcp_ranks, lossless=lossless)


def _cores_of(ranks: Sequence[int], core_masks: Sequence[str], roster: Roster) -> tuple[int, bool]:
    """Returns how many cores a node's ranks have together, and whether a CPU quota is what limits them."""
    cores = reduce(or_, (int(mask, 16) for mask in {core_masks[rank] for rank in ranks})).bit_count()
    granted = granted_cpus(roster.peers[rank].quotas for rank in ranks)
    return (max(1, int(granted)), True) if granted < min(cores, len(ranks)) else (cores, False)


def _gather_facts(
    rendezvous: Rendezvous,
    settings: Settings,
    link: Any | None,
    tcp_links: dict[str, Any],
    agreement: KeyAgreement,
    card: Any,
) -> tuple[list[dict[str, Any]], list[_ProcessInfo]]:
    """Gathers every rank's description of itself and checks that their settings agree.

    Returns two lists, by rank: the dicts of host facts and settings, and the _ProcessInfo. Ranks with equal dicts, as
    most ranks of a node have, share one dict object.
    card: this rank's Observer.card(), with the address of its monitor, or None.
    """
    node, trouble, guard = "", "", settings.key.guard
    # A newcomer leaves the verdict to the members, who then have it on record.
    if guard and not settings.join and (objection := guard.objection()):
        trouble = f"init: rank {rendezvous.rank} cannot be a member: {objection}"
    try:
        node = node_key()
    except OSError as error:
        trouble = f"init: rank {rendezvous.rank} cannot tell which ranks share its machine: {error}"
    name, hosts, port, token, clock = card or [None] * 5
    common = {
        "host": socket.gethostname(),
        "node": node,
        # With no other transport to fall back on, access in one direction may be enough.
        "access": "" if settings.transport == "shm" else _core.Segment.access_key(),
        "quotas": cpu_quotas(),
        "network": network_namespace(),
        "weight": settings.weight,
        "settings": [settings.transport, settings.algo],
        "agreed": {
            "PYCOLL_INVARIANT": settings.invariant,
            "PYCOLL_ROUND_ONCE": settings.round_once,
            "PYCOLL_MESSAGE_BUFFER": settings.message_buffer,  # A sender derives its credit from its own value.
            "PYCOLL_LINK": settings.speed,
            "PYCOLL_SECURE": settings.key.encrypts,
        },
        "site": own_site(settings.site, settings.sites, rendezvous.world_rank(rendezvous.rank)),
        "site_entries": own_entries(settings.sites),
        "site_speedup": settings.site_speedup,
        "found_site": dict(found_site),
        "found_speed": dict(found_speed),
        "own_site": site_link.site,
        "refusal": settings.refusal,
        "trouble": trouble,
        "key": agreement.fingerprint,
        "user": os.geteuid(),
        "authority": guard.credentials.fingerprints if guard else [],
        "revocations": guard.credentials.revocations.digest if guard else "",
        "hosts": hosts,
        "mpi_threads": link is None or link.has_threads,
        "clock": clock,
        "worlds": launcher.worlds_from_torch,
        "devices": link is not None and (link.claims_devices if settings.cuda_mpi is None else settings.cuda_mpi),
    }
    if rendezvous.rank == 0:
        common |= {"rules": settings.rules, "job": secrets.token_hex(16), "first_group": journal().job}
    tcp_ranks = {name: each.rank for name, each in tcp_links.items()}
    own = _ProcessInfo(*_core.process_id(), link and link.rank, tcp_ranks, [name, port, token] if card else [])
    facts, processes = allgather_records(rendezvous, common, own)
    _check_same_authority([fact["authority"] for fact in facts])
    _check_same_settings(facts)
    if troubles := [fact["trouble"] for fact in facts if fact["trouble"]]:
        raise TransportError(troubles[0])
    return facts, list(map(_ProcessInfo._make, processes))


def _make_peer(number: int, fact: dict[str, Any], process: _ProcessInfo, site: str) -> Peer:
    member = _core.Member(number, fact["host"], process.pid, process.started, fact["weight"], process.program)
    node = f"{fact['node']} {fact['access']}"
    identity = process.pid, process.started, fact["worlds"]
    return Peer(member, fact["host"], node, process.mpi_rank, fact["devices"], fact["quotas"], identity, site)


def _check_same_authority(authorities: list[list[list[str]]]) -> None:
    """Raises MismatchError unless all ranks trust the same secret or CA.

    authorities: each rank's Credentials.fingerprints; empty for one that is not secure.
    """
    for other, authority in enumerate(authorities):
        if bool(authority) != bool(authorities[0]):
            secure, clear = (other, 0) if authority else (0, other)
            raise MismatchError(
                f"init: rank {secure} is secure and rank {clear} is not; PYCOLL_SECURE must be the same on all ranks"
            )
        if authority == authorities[0]:
            continue
        (above, known), (above_first, known_to_first) = authority, authorities[0]
        if set(above).isdisjoint(known_to_first) or set(above_first).isdisjoint(known):
            raise MismatchError(
                f"init: rank {other} has a different secret or CA than rank 0; PYCOLL_SECRET, or else {key_file()}, "
                "or the ca.pem in PYCOLL_IDENTITY, must be the same on all ranks"
            )


def _check_same_settings(facts: list[dict[str, Any]]) -> None:
    refused = [rank for rank, fact in enumerate(facts) if fact["refusal"]]
    if refused:
        where = f" (on rank {refused[0]})" if len(refused) < len(facts) else ""
        raise InvalidArgument(facts[refused[0]]["refusal"] + where)
    for rank, fact in enumerate(facts):
        for name, value in fact["agreed"].items():
            if value != facts[0]["agreed"][name]:
                raise MismatchError(f"init: {name} differs between rank {rank} and rank 0, wanted the same on all")
        if fact["settings"] != facts[0]["settings"]:
            raise MismatchError(
                f"init: rank {rank} has transport and algo {fact['settings']}, rank 0 {facts[0]['settings']}; "
                "PYCOLL_TRANSPORT and PYCOLL_ALGO must be the same on all ranks"
            )
