"""Firewalls that reject packets or forget connections, for hosts with unshaped links.

Drops need only tc. A reset or "port unreachable" needs nft, because iproute2 can send neither.
"""

import functools
import itertools
import shutil
import subprocess
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Literal, NamedTuple

import packets
from hosts import Hosts

# What a blocked TCP segment gets. With "reset" and "icmp", a blocked datagram gets "port unreachable".
Policy = Literal["drop", "reset", "icmp"]

_RESET = "meta l4proto tcp reject with tcp reset"
_UNREACHABLE = "meta l4proto { tcp, udp } reject"
# Over veth, the ICMP for a SYN arrives while connect() still holds the socket, and Linux then treats it as a soft
# error. Few kernels have netem, so the ICMP is sent twice through a slow class, which delays the second copy.
# Byte 17 of the ICMP message, or 37 of its packet, is the protocol of the rejected packet.
_DUPLICATE = "icmp type destination-unreachable @th,136,8 6 dup to ip daddr"
_DELAY = """qdisc add dev eth0 root handle 1: htb
class add dev eth0 parent 1: classid 1:1 htb rate 1mbit burst 1 cburst 1
filter add dev eth0 parent 1: protocol ip u32 match ip protocol 1 0xff match u8 6 0xff at 37 flowid 1:1"""
_tables = itertools.count()


class Flow(NamedTuple):
    """One direction of a TCP connection between two hosts."""

    source: int
    source_port: int
    target: int
    target_port: int


@functools.cache
def missing() -> str:
    """Why this machine cannot reject packets; empty if it can. Call it only where hosts can be made."""
    if not shutil.which("nft"):
        return "rejecting packets needs nft (Debian: apt-get install nftables)"
    line, table = ["unshare", "--net", "nft", "-f", "-"], _table("probe", [_RESET, _UNREACHABLE])
    probe = subprocess.run(line, input=table, capture_output=True, text=True, timeout=30)
    return f"this kernel lacks nft's reject or dup: {probe.stderr.strip()}" if probe.returncode else ""


def block(hosts: Hosts, ways: Iterable[tuple[int, int]], policy: Policy) -> AbstractContextManager[None]:
    """Blocks what the first host of each pair sends to the second."""
    if policy == "drop":
        return hosts.cut(ways)
    rules = defaultdict(list)
    for source, target in ways:
        for action in (_RESET, _UNREACHABLE) if policy == "reset" else (_UNREACHABLE,):
            rules[target].append(f"ip saddr {hosts.address(source)} {action}")
    return _rejecting(hosts, rules)


def forget(hosts: Hosts, host: int, policy: Literal["drop", "reset"]) -> AbstractContextManager[None]:
    """Blocks the host's existing TCP connections, like a NAT that has lost its table. New connections pass."""
    tests, rules = [], defaultdict(list)
    for flow in flows(hosts, host):
        address = hosts.address(flow.source)
        tests.append((flow.target, packets.tcp_ports(flow.source_port, flow.target_port) + packets.sent_by(address)))
        rules[flow.target].append(
            f"ip saddr {address} tcp sport {flow.source_port} tcp dport {flow.target_port} {_RESET}"
        )
    return hosts.dropping(tests) if policy == "drop" else _rejecting(hosts, rules)


def flows(hosts: Hosts, host: int) -> Iterator[Flow]:
    """Both directions of the host's connections with other hosts."""
    others = {hosts.address(other): other for other in range(hosts.count) if other != host}
    for line in _sockets(hosts, host).splitlines():
        (_, port), (address, peer_port) = (end.rsplit(":", 1) for end in line.split()[2:4])
        if (peer := others.get(address.strip("[]").removeprefix("::ffff:"))) is not None:
            yield Flow(host, int(port), peer, int(peer_port))
            yield Flow(peer, int(peer_port), host, int(port))


def sends_window_probes(hosts: Hosts, host: int) -> bool:
    """Whether a socket of the host has data for a receiver whose window is closed."""
    return "timer:(persist" in _sockets(hosts, host)


def _sockets(hosts: Hosts, host: int) -> str:
    return _run(hosts, host, ["ss", "-Htno", "state", "established"])


@contextmanager
def _rejecting(hosts: Hosts, rules: Mapping[int, Sequence[str]]) -> Iterator[None]:
    name = f"firewall{next(_tables)}"
    for host in rules:
        _prepare_icmp(hosts, host)
    for host, own in rules.items():
        _run(hosts, host, ["nft", "-f", "-"], _table(name, own))
    try:
        yield
    finally:
        for host in rules:
            _run(hosts, host, ["nft", f"delete table ip {name}"])


def _table(name: str, rules: Sequence[str]) -> str:
    """Resets pass, or this host's firewall would drop the replies of the other hosts' firewalls."""
    return f"""table ip {name} {{
        chain arriving {{ type filter hook input priority 0; tcp flags rst accept; {"; ".join(rules)}; }}
        chain leaving {{ type filter hook output priority 0; {_DUPLICATE}; }}
    }}\n"""


@functools.cache
def _prepare_icmp(hosts: Hosts, host: int) -> None:
    """Adds the slow class, and lifts the namespace's rate limit on ICMP, which turns most rejections into drops."""
    if hosts.rate != "none":
        raise ValueError(f"a rejecting firewall replaces the traffic shaper: got rate {hosts.rate!r}, wanted 'none'")
    _run(hosts, host, ["sh", "-ec", "echo 0 >/proc/sys/net/ipv4/icmp_ratemask; exec tc -batch -"], _DELAY)


def _run(hosts: Hosts, host: int, command: Sequence[str], stdin: str = "") -> str:
    line = ["nsenter", f"--net=/run/netns/{hosts.names[host]}", *command]
    return subprocess.run(line, input=stdin, stdout=subprocess.PIPE, text=True, check=True, timeout=30).stdout
