"""`pycoll doctor --hosts a,b`: whether ranks on these hosts find each other, and how fast the way between them is."""

import json
import socket
import statistics
import subprocess
import sys
from collections.abc import Sequence
from typing import Any

from ...runtime.environment.hostlist import Host, place
from ..addresses import host_name
from ..host_options import remote_shell
from .check import Check, as_root, fail, ok, warn

TIMEOUT = 300.0  # seconds for all of it
SLOW = 0.5  # a host is slow whose speed is below so much of what the others have


def everything(entries: Sequence[Host], ssh: str) -> list[Check]:
    """With one rank on each host, whatever its slots."""
    names = [host.name for host in place(entries)]
    found_at = {host: host_name(host, remote_shell(ssh)) for host in place(entries)}
    checks = [name_of(host.name if name == host.address else name) for host, name in found_at.items()]
    if any(check.status == "fail" for check in checks):
        return checks
    where = ",".join(str(Host(name, 1)) for name in names)
    command = [sys.executable, "-m", "pycoll.cli", "run", "--quiet", f"--ssh={ssh}", "--hosts", where]
    try:
        done = subprocess.run(
            [*command, "-m", "pycoll.cli.doctor.hosts_rank"], capture_output=True, text=True, timeout=TIMEOUT
        )
        said, why = done.stdout, done.stderr
    except subprocess.TimeoutExpired:
        said, why = "", f"the ranks timed out after {TIMEOUT:g} s"
    found = next((line.partition("] ")[2] for line in said.splitlines() if line.startswith("[0] [")), "")
    if found:
        return [*checks, *between(json.loads(found))]
    words = [line for line in (said + why).splitlines() if "rror" in line or "cannot" in line] or why.splitlines()
    return [*checks, fail("ranks", (words or ["the ranks printed no output"])[-1].strip(), "see docs/launching.md")]


def name_of(name: str) -> Check:
    host = name.rpartition("@")[2]
    try:
        return ok(host, f"resolves to {socket.getaddrinfo(host, None)[0][4][0]}")
    except socket.gaierror as error:
        return fail(host, f"cannot resolve the hostname: {error.strerror}", f"add it to /etc/hosts: ADDRESS {host}")
    except UnicodeError:
        return fail(host, "a label of the hostname is empty or longer than 63 characters", "correct the hostname")


def between(ranks: list[dict[str, Any]]) -> list[Check]:
    """A line for each host but the first, which is one end of all that was measured."""
    others = ranks[1:]
    usual = statistics.median(min(rank["there"], rank["back"]) for rank in others) if others else 0
    return [line_of(ranks[0], rank, usual) for rank in others]


def line_of(first: dict[str, Any], rank: dict[str, Any], usual: float) -> Check:
    name = f"{first['host']} - {rank['host']}"
    found = (
        f"latency {rank['latency'] * 1e3:.2f} ms, {rank['there'] / 1e6:.0f} Mbit/s out, {rank['back'] / 1e6:.0f} in, "
        f"MTU {rank['mtu']}, clock offset {rank['offset'] * 1e3:+.1f} ms"
    )
    slower = min(rank["there"], rank["back"])
    if slower < SLOW * max(usual, rank["there"], rank["back"]):
        way = "from" if rank["back"] <= rank["there"] else "to"
        return warn(
            name, f"{found}: slow {way} {rank['host']}", f"ethtool DEVICE  # on {rank['host']}; check its cable"
        )
    if rank["mtu"] != first["mtu"]:
        fix = as_root("ip link set DEVICE mtu NUMBER")
        return warn(name, f"{found}, but {first['host']} has MTU {first['mtu']}", fix)
    wanted = int(slower / 8 * 2 * rank["latency"])
    if wanted > min(rank["buffers"], first["buffers"]):
        limits = f"net.ipv4.tcp_rmem='4096 131072 {2 * wanted}' net.ipv4.tcp_wmem='4096 16384 {2 * wanted}'"
        fix = as_root(f"sysctl -w {limits}  # on both hosts")
        return warn(name, f"{found}: TCP buffers are smaller than the bandwidth-delay product", fix)
    if abs(rank["offset"]) > 1:
        return warn(name, f"{found}: clock skew will affect log timestamps", as_root("chronyc makestep"))
    return ok(name, found)
