"""`pycoll doctor`: memory that ranks can share, huge pages, cores, network interfaces."""

import fcntl
import os
import socket
import subprocess
import sys
import termios
from pathlib import Path

from .. import machine
from .check import Check, as_root, fail, gigabytes, ok, warn

THP = Path("/sys/kernel/mm/transparent_hugepage")
NET = Path("/sys/class/net")
# One process creates a segment and its sibling opens it, as the ranks of a node do.
OWNER = """
import os, sys
from pycoll import _core
memory = _core.Segment.create(1 << 20)
print(os.getpid(), memory.fd, flush=True)
sys.stdin.read()
"""
READER = """
import sys
from pycoll import _core
_core.Segment.open(int(sys.argv[1]), int(sys.argv[2]), 1 << 20)
"""


def shared_memory() -> Check:
    name = "shared memory"
    owner = subprocess.Popen([sys.executable, "-c", OWNER], stdin=-1, stdout=-1, stderr=-1, text=True)
    try:
        assert owner.stdout
        words = owner.stdout.readline().split()
        command = [sys.executable, "-c", READER, *words]
        done = subprocess.run(command, capture_output=True, text=True, timeout=20) if words else None
    finally:
        _, why = owner.communicate()
    if done is None:
        fix = "run outside this sandbox, or allow memfd_create in its seccomp profile"
        return fail(name, f"cannot create a segment: {last_line(why)}", fix)
    if done.returncode:
        why = last_line(done.stderr)
        return fail(name, f"cannot open another process's segment: {why}", "docker run --cap-add SYS_PTRACE ...")
    limit = machine.memory_limit()
    known = [nbytes for nbytes in (machine.meminfo("MemAvailable"), limit) if nbytes]
    found = "shared by processes" + (f"; {gigabytes(min(known))} available" if known else "")
    if limit:
        found += f", cgroup limit {gigabytes(limit)}"
    if known and min(known) < 1 << 30:
        return warn(name, found, "docker run --memory 4g ..., or fewer ranks")
    return ok(name, found)


def last_line(text: str) -> str:
    return (text.strip().splitlines() or ["no error message"])[-1]


def selected_value(setting: Path) -> str:
    """Returns the selected value of a kernel setting, which is the word in brackets, or ""."""
    return next((word.strip("[]") for word in machine.read_if_there(setting).split() if word.startswith("[")), "")


def huge_pages_fix(setting: str) -> str:
    wanted = "madvise" if setting == "enabled" else "advise"
    if os.statvfs(THP).f_flag & os.ST_RDONLY:
        return f"echo {wanted} | sudo tee {THP / setting}  # on the host of this container"
    return f"echo {wanted} | {as_root('tee')} {THP / setting}"


def huge_pages() -> list[Check]:
    private, shared = selected_value(THP / "enabled"), selected_value(THP / "shmem_enabled")
    reserved, free = machine.meminfo("HugePages_Total"), machine.meminfo("HugePages_Free")
    mounts = [line.split()[1] for line in machine.read_if_there("/proc/mounts").splitlines() if " hugetlbfs " in line]
    checks = []
    for name, setting, value in (
        ("huge pages, private", "enabled", private),
        ("huge pages, shared", "shmem_enabled", shared),
    ):
        if value in ("always", "madvise", "advise", "within_size", "force"):
            checks.append(ok(name, f"transparent: {value}"))
        elif name.endswith("shared") and free:
            checks.append(ok(name, f"transparent: {value or 'none'}; hugetlbfs: {free} pages free"))
        else:
            fix = huge_pages_fix(setting) if value else "boot a kernel that has CONFIG_TRANSPARENT_HUGEPAGE"
            checks.append(warn(name, f"transparent: {value or 'not in this kernel'}; large arrays are slower", fix))
    if reserved:
        checks.append(ok("hugetlbfs", f"{free} of {reserved} pages free, mounts: {', '.join(mounts) or 'none'}"))
    else:
        checks.append(ok("hugetlbfs", "no pages reserved (not needed where transparent huge pages are on)"))
    return checks


def cores(ranks: int) -> Check:
    own, quota = machine.cores(), machine.quota()
    threads = sum(map(len, own))
    found = f"{len(own)} cores ({threads} hardware threads) for {ranks} ranks"
    granted = min(len(own), quota) if quota else len(own)
    if quota and quota < len(own):
        found += f", but the cgroup's CPU quota is {quota:g}"
    if ranks > granted:
        return warn("cores", f"{found}: oversubscribed", f"pycoll run -n {max(1, int(granted))} ...")
    return ok("cores", found)


def network() -> list[Check]:
    names = sorted(entry.name for entry in NET.iterdir()) if NET.exists() else []
    # Physical interfaces have a device, or a typical name such as a container's eth0. Bridges and shapers are skipped.
    names = [name for name in names if (NET / name / "device").exists() or name.startswith(("en", "eth", "ib", "bond"))]
    checks = []
    for name in names:
        state, speed = (machine.read_if_there(NET / name / fact) for fact in ("operstate", "speed"))
        rate = (
            f", {int(speed) / 1000:g} Gbit/s" if speed.lstrip("-").isdigit() and int(speed) > 0 else ", speed unknown"
        )
        if state in ("up", "unknown"):
            checks.append(ok(f"network {name}", f"up{rate}"))
        else:
            checks.append(warn(f"network {name}", state or "state unknown", as_root(f"ip link set {name} up")))
    return checks or [ok("network", "no physical interface")]


def send_queue() -> list[Check]:
    """Returns a warning if the kernel does not report how much of a socket's data is unacknowledged."""
    with socket.socket() as probe:
        try:
            fcntl.ioctl(probe, termios.TIOCOUTQ, bytes(4))
        except OSError:
            found = "the kernel has no SIOCOUTQ, as under gVisor; each connection keeps a copy of its last 12 MiB"
            return [warn("TCP", found, "docker run --runtime runc ...")]
    return []


def run_checks(ranks: int) -> list[Check]:
    return [shared_memory(), *huge_pages(), cores(ranks), *network(), *send_queue()]
