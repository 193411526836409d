"""`pycoll doctor --hosts a,b`: whether ranks on these hosts can connect, and how fast the links between them are."""

import json
import socket
import subprocess
import sys
from collections.abc import Sequence

from ...base.quantities import in_mbit
from ...runtime.environment.hostlist import Host, place
from ..addresses import host_name
from ..host_options import remote_shell
from .check import Check, as_root, fail, ok, warn
from .hosts_rank import End, Route

TIMEOUT = 150.0  # seconds for each host, since each adds a round of measurements
IF_SLOW = "ethtool DEVICE  # shows a bad cable; if the line is that slow, see docs/guide/compression.md"


def run_checks(entries: Sequence[Host], ssh: str) -> list[Check]:
    """Checks name resolution and the links, with one rank on each host regardless of its slots."""
    hosts = place(entries)
    host_names = {host: host_name(host, remote_shell(ssh)) for host in hosts}
    lookups = [name_of(host.name if name == host.address else name) for host, name in host_names.items()]
    output, errors = run_ranks(hosts, ssh)
    report_json = next((line.partition("] ")[2] for line in output.splitlines() if line.startswith('[0] {"slow"')), "")
    if not report_json:
        return [*lookups, explain_failure(output, errors)]
    report = json.loads(report_json)
    checks = [check for check in lookups if check.status == "ok"]  # The remote shell knows the other names.
    for host, (first, other, *figures) in zip(hosts[1:], report["routes"], strict=True):
        checks.append(line_of(hosts[0].address, host.address, Route(End(*first), End(*other), *figures)))
    return [*checks, *(warn("bandwidth", sentence, IF_SLOW) for sentence in report["slow"])]


def run_ranks(hosts: Sequence[Host], ssh: str) -> tuple[str, str]:
    """Runs hosts_rank.py on each host through `pycoll run`, and returns that command's standard output and error."""
    host_list = ",".join(str(Host(host.name, 1)) for host in hosts)
    command = [sys.executable, "-m", "pycoll.cli", "run", "--quiet", f"--ssh={ssh}", "--hosts", host_list]
    command += ["-m", "pycoll.cli.doctor.hosts_rank", *(host.address for host in hosts)]
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT * len(hosts))
    except subprocess.TimeoutExpired as expired:
        return "", f"the ranks timed out after {expired.timeout:g} s"
    return done.stdout, done.stderr


def explain_failure(output: str, errors: str) -> Check:
    """Returns a failed check that says why the ranks could not connect to each other."""
    lines = [line.strip() for line in errors.splitlines() if line.strip()]
    if hosts := [line.removeprefix("pycoll run: ") for line in lines if line.startswith("pycoll run: host ")]:
        causes = [*hosts, *(line for line in lines if not line.startswith("pycoll run: "))]
    else:
        causes = ([line for line in (output + errors).splitlines() if "rror" in line or "cannot" in line] or lines)[-1:]
    found = "; ".join(causes).strip() or "the ranks printed no output"
    return fail("ranks", found, "see docs/reference/launching.md")


def name_of(name: str) -> Check:
    host = name.rpartition("@")[2]
    try:
        return ok(host, f"resolves to {socket.getaddrinfo(host, None)[0][4][0]}")
    except socket.gaierror as error:
        return fail(host, f"cannot resolve the hostname: {error.strerror}", f"add it to /etc/hosts: ADDRESS {host}")
    except UnicodeError:
        return fail(host, "a label of the hostname is empty or longer than 63 characters", "correct the hostname")


def line_of(first: str, other: str, route: Route) -> Check:
    name, ends = f"{first} - {other}", (route.first, route.other)
    mtus = sorted((end.mtu, host) for end, host in zip(ends, (first, other), strict=True) if end.mtu)
    mtu = f"MTU {mtus[0][0]}, " if mtus else ""
    found = (
        f"latency {route.latency * 1e3:.2f} ms, {in_mbit(route.there)} Mbit/s out, {in_mbit(route.back)} in, "
        f"{mtu}clock offset {route.offset * 1e3:+.1f} ms"
    )
    # Hosts on one network should agree. Across routers, each network has an MTU of its own.
    if all(end.is_direct for end in ends) and route.first.mtu != route.other.mtu:
        (least, _), (most, host) = mtus
        fix = as_root(f"ip link set DEVICE mtu {least}  # on {host}")
        return warn(name, f"{found}, but {host} has MTU {most} on the same network", fix)
    wanted = int(min(route.there, route.back) * 2 * route.latency)
    if wanted > min(end.buffers for end in ends):
        limits = f"net.ipv4.tcp_rmem='4096 131072 {2 * wanted}' net.ipv4.tcp_wmem='4096 16384 {2 * wanted}'"
        fix = as_root(f"sysctl -w {limits}  # on both hosts")
        return warn(name, f"{found}: TCP buffers are smaller than the bandwidth-delay product", fix)
    if abs(route.offset) > 1:
        return warn(name, f"{found}: clock skew will affect log timestamps", as_root("chronyc makestep"))
    return ok(name, found)
