"""Hosts on one machine, for tests and benchmarks: hosts.sh for Python, and how each MPI starts ranks on them."""

import ctypes
import fcntl
import itertools
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import IO, NamedTuple

import packets

HERE = Path(__file__).resolve().parent
SCRIPT, LAUNCHER = str(HERE / "hosts.sh"), str(HERE / "launcher.sh")
FLOWS = 251  # that a host can tell apart; a prime
CLONE_NEWUTS = 0x04000000


def missing() -> str:
    """What this machine lacks for hosts, as one sentence; empty if nothing."""
    if sys.platform != "linux":
        return "hosts are network namespaces, which only Linux has"
    if os.geteuid() != 0:
        return "hosts are network namespaces, which only root may make"
    lacking = [tool for tool in ("ip", "tc", "unshare") if not shutil.which(tool)]
    if lacking:
        return f"hosts need {', '.join(lacking)}, which are not here (Debian: apt-get install iproute2 util-linux)"
    probe = subprocess.run(["unshare", "--net", "--uts", "--ipc", "--mount", "true"], capture_output=True, timeout=30)
    return "" if probe.returncode == 0 else f"this machine forbids namespaces: {probe.stderr.decode().strip()}"


@dataclass
class Result:
    """What a command on the hosts left behind. returncode is None if it ran into its time limit."""

    returncode: int | None
    stdout: str
    stderr: str


class Link(NamedTuple):
    """A far host's own link. up, down: bits a second. queue: the seconds that each direction's queue holds."""

    up: float
    down: float
    queue: float


class Hosts:
    """`count` hosts with links of `rate` ("1gbit", "none"), up inside a `with`.

    delay: one way ("25ms"), for hosts far from each other. Then packets can be lost, too: `loss` ("0.1%"), and `links`
    can take the place of the common rate.
    """

    def __init__(
        self, count: int, rate: str = "none", delay: str = "", loss: str = "", links: Sequence[Link] = ()
    ) -> None:
        if (delay and rate == "none") or (loss and not delay):
            raise ValueError(f"hosts with delay {delay!r}, loss {loss!r}: a delay needs a rate, and a loss a delay")
        if links and not delay:
            raise ValueError("hosts with links of their own need a delay")
        self.count, self.rate, self.delay, self.loss, self.links = count, rate, delay, loss, links
        self.group = f"pc{os.getpid()}h"  # of this process alone, so that two users do not meet
        self._filters = itertools.count(1)

    def __enter__(self) -> Hosts:
        sweep()
        try:
            links = [self.rate, self.delay, self.loss or "0", *(":".join(map(str, link)) for link in self.links)]
            subprocess.run([SCRIPT, "up", self.group, str(self.count), *links], check=True, timeout=60)
        except BaseException:  # also when we are interrupted
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        subprocess.run([SCRIPT, "down", self.group], check=True, timeout=60)

    @property
    def names(self) -> list[str]:
        return [f"{self.group}{i}" for i in range(self.count)]

    def on(self, host: int, command: Sequence[str]) -> list[str]:
        """The command line that runs `command` on one host."""
        return [SCRIPT, "in", self.names[host], *command]

    def rate_change(self, rate: str) -> list[str]:
        """The command line that gives near hosts another rate. It also works on one of them."""
        return [SCRIPT, "rate", self.group, str(self.count), rate]

    @staticmethod
    def address(host: int) -> str:
        return f"10.231.0.{host + 1}"

    def enter(self, host: int) -> None:
        """Moves this process, a fresh fork, to a host's network and gives it that name. /etc/hosts stays as it is."""
        libc = ctypes.CDLL(None, use_errno=True)
        with Path("/run/netns", self.names[host]).open() as space:
            if libc.setns(space.fileno(), 0) or libc.unshare(CLONE_NEWUTS):
                raise OSError(ctypes.get_errno(), f"cannot enter host {self.names[host]}")
        socket.sethostname(self.names[host])

    def cut(self, ways: Iterable[tuple[int, int]]) -> AbstractContextManager[None]:
        """Meanwhile nothing gets from source to target on these ways, and nobody is told. [(0, 1)] cuts one way."""
        return self.dropping([(target, packets.sent_by(self.address(source))) for source, target in ways])

    def cut_off(self, some: Sequence[int]) -> AbstractContextManager[None]:
        """Meanwhile nothing gets from these hosts to the others, or back."""
        pairs = itertools.permutations(range(self.count), 2)
        return self.cut([(source, target) for source, target in pairs if (source in some) != (target in some)])

    def firewalled(self, some: Sequence[int]) -> AbstractContextManager[None]:
        """Meanwhile these hosts can dial, but cannot be dialled, and get no UDP."""
        return self.dropping([(host, test) for host in some for test in (packets.SYN, packets.UDP)])

    def closed(self, host: int, but: int) -> AbstractContextManager[None]:
        """As firewalled(), but one port of the host can be dialled."""
        return self.dropping([(host, packets.SYN + packets.not_to_port(but)), (host, packets.UDP)])

    def without_udp(self) -> AbstractContextManager[None]:
        return self.dropping([(host, packets.UDP) for host in range(self.count)])

    def black_hole(self, mtu: int = 1400) -> AbstractContextManager[None]:
        """Meanwhile longer packets vanish between all hosts, and nobody is told."""
        return self.dropping([(host, packets.longer_than(mtu)) for host in range(self.count)])

    @contextmanager
    def lossy(self, share: float, device: str = "eth0") -> Iterator[None]:
        """Meanwhile each host loses this share of the packets that come to it, at random. device may be "lo"."""
        for name in self.names:  # Otherwise dozens of segments travel, and are lost, as one packet.
            _batch("ip", name, [f"link set {device} gso_max_segs 1"])
        with self.dropping([(host, packets.drawn(share)) for host in range(self.count)], device):
            yield
        for name in self.names:
            _batch("ip", name, [f"link set {device} gso_max_segs 65535"])

    def reset(self, host: int, device: str = "eth0") -> int:
        """Resets the host's TCP connections with other hosts, or those within it ("lo"). Returns how many.

        The host's programs get ECONNABORTED, and the other ends ECONNRESET. The kernel needs INET_DIAG_DESTROY.
        """
        own = f"( dst 127.0.0.0/8 or dst {self.address(host)} )"
        which = own if device == "lo" else f"not {own}"
        line = ["ip", "netns", "exec", self.names[host], "ss", "-HKtn", "state", "established", which]
        return len(subprocess.run(line, capture_output=True, text=True, check=True, timeout=30).stdout.splitlines())

    def slow_loopback(self, host: int, rate: str) -> None:
        """From now on TCP within this host has this rate, in packets of Ethernet's size."""
        _batch("ip", self.names[host], ["link set lo mtu 1500"])
        _batch("tc", self.names[host], [f"qdisc replace dev lo root tbf rate {rate} burst 1600 latency 5s"])

    @contextmanager
    def dropping(self, rules: Sequence[tuple[int, packets.Test]], device: str = "eth0") -> Iterator[None]:
        """Packets are dropped where they arrive, since a sender would learn of a drop on its own host."""
        place = f"dev {device} ingress protocol ip prio {next(self._filters)}"
        targets = sorted({host for host, _ in rules})
        for target in targets:
            drops = [packets.dropping(test) for host, test in rules if host == target]
            filters = [f'filter add {place} bpf da bytecode "{drop}"' for drop in drops]
            _batch("tc", self.names[target], [f"qdisc replace dev {device} clsact", *filters])
        try:
            yield
        finally:
            for target in targets:
                _batch("tc", self.names[target], [f"filter del {place}"])

    @contextmanager
    def parted(self, some: Sequence[int]) -> Iterator[None]:
        """These hosts are on a switch of their own meanwhile. Not for far hosts."""
        plug = [f"link set port0-{host} master" for host in some]
        self._at_switch("ip", "link add apart up type bridge", *(f"{each} apart" for each in plug))
        yield
        self._at_switch("ip", *(f"{each} switch0" for each in plug), "link del apart")

    @contextmanager
    def slowed(self, host: int, rate: str) -> Iterator[None]:
        """What goes to this host has another rate meanwhile. For near hosts of some Gbit/s."""
        change = f"qdisc change dev port0-{host} root handle 1: tbf burst 128kb"
        self._at_switch("tc", f"{change} rate {rate} latency 100ms")
        yield
        self._at_switch("tc", f"{change} rate {self.rate} latency 10ms")

    def slow_way(self, source: int, target: int, rate: str) -> None:
        """From now on only what one host sends to another has this rate. For near hosts with one interface."""
        # After a pause, HTB sends one packet ahead of its rate. With GSO, that packet could be most of a transfer.
        _batch("ip", self.names[source], ["link set eth0 gso_max_segs 1"])
        for shape in (
            "qdisc del dev eth0 root",
            "qdisc add dev eth0 root handle 1: htb default 1 r2q 1000",
            f"class add dev eth0 parent 1: classid 1:1 htb rate {self.rate}",
            f"class add dev eth0 parent 1: classid 1:2 htb rate {rate}",
            f"filter add dev eth0 parent 1: protocol ip u32 match ip dst 10.231.0.{target + 1} flowid 1:2",
        ):
            subprocess.run(["ip", "netns", "exec", self.names[source], "tc", *shape.split()], check=True, timeout=30)

    def cap_flows(self, rate: str) -> None:
        """From now on each connection sends at this rate at most, as in a cloud. For near hosts with one interface."""
        parent = "root" if self.rate == "none" else "parent 1:1"
        # Not every kernel has fq. A classic BPF program gives each packet the class 2:(1 + the sum of its ports modulo
        # FLOWS), so that two flows seldom share one.
        ports = f"7,40 0 0 34,7 0 0 0,40 0 0 36,12 0 0 0,148 0 0 {FLOWS},4 0 0 {0x20001},22 0 0 0"
        shapes = [f"qdisc add dev eth0 {parent} handle 2: htb"]
        each = f"htb rate {rate} burst 64kb cburst 64kb quantum 65536"
        shapes += [f"class add dev eth0 parent 2: classid 2:{flow + 1:x} {each}" for flow in range(FLOWS)]
        shapes += [f'filter add dev eth0 parent 2: protocol ip bpf bytecode "{ports}"']
        for name in self.names:
            _batch("tc", name, shapes)

    def force_congestion(self, control: str) -> None:
        """From now on new connections between hosts have this control of TCP's speed, whichever programs ask for.

        It is set on the hosts' routes: their default could only be one that the whole machine allows to everybody.
        """
        for name in self.names:
            lines = range(len(self.rate.split(",")))
            _batch("ip", name, [f"route replace 10.231.{i}.0/24 dev eth{i} congctl lock {control}" for i in lines])

    def _at_switch(self, tool: str, *commands: str) -> None:
        _batch(tool, f"{self.group}-switch", commands)

    def ranks(self, prefix: Path, per_host: int, command: Sequence[str], survive: bool = False) -> list[str]:
        """The command line that runs `command` on `per_host` ranks a host, with the MPI installed in `prefix`.

        survive: ranks go on when one dies, where this MPI can do that (Open MPI 5).
        """
        env, ranks = [f"PATH={prefix / 'bin'}:{os.environ['PATH']}"], str(per_host * self.count)
        if (prefix / "bin" / "ompi_info").exists():
            start = ["mpirun", "--prtemca", "plm_ssh_agent", LAUNCHER, "--prtemca", "oob_tcp_if_include", "eth0"]
            start += ["--mca", "btl_tcp_if_include", "eth0"]
            start += ["--host", ",".join(f"{name}:{per_host}" for name in self.names), "-n", ranks]
            start += ["--with-ft", "ulfm"] if survive else []
            start += ["--map-by", "slot:OVERSUBSCRIBE", "--bind-to", "none"]
            if per_host * self.count > len(os.sched_getaffinity(0)):  # it cannot know that hosts share cores
                start += ["--mca", "mpi_yield_when_idle", "1"]
        else:
            start = ["mpiexec", "-launcher", "ssh", "-launcher-exec", LAUNCHER, "-hosts", ",".join(self.names)]
            start += ["-n", ranks, "-ppn", str(per_host), "-iface", "eth0"]
            start += ["-disable-auto-cleanup"] if survive else []
            env += ["FI_PROVIDER=tcp", "FI_TCP_IFACE=eth0"]
        return self.on(0, ["env", *env, *start, *command])

    def run(
        self,
        command: Sequence[str],
        timeout: float,
        env: Mapping[str, str] | None = None,
        stderr: IO[str] | None = None,
    ) -> Result:
        """Runs a command line of on() or ranks(); at the time limit everything on the hosts is ended.

        stderr: a file that it goes to as it comes; by default it is kept for the result.
        """
        root = {f"{p}_ALLOW_RUN_AS_ROOT{c}": "1" for p in ("OMPI", "PRTE") for c in ("", "_CONFIRM")}
        # Files, not pipes: what outlives the launcher would keep a pipe open, and us waiting.
        with tempfile.TemporaryFile("w+") as out, tempfile.TemporaryFile("w+") as err:
            process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=stderr or err,
                env={**os.environ, **root, **(env or {})},
                start_new_session=True,
            )
            code: int | None = None
            try:
                code = process.wait(timeout)
            except subprocess.TimeoutExpired:
                pass
            finally:  # also when we are interrupted
                subprocess.run([SCRIPT, "stop", self.group], check=True, timeout=60)
                process.wait()
            out.seek(0)
            err.seek(0)
            return Result(code, out.read(), err.read())


def _batch(tool: str, namespace: str, commands: Sequence[str]) -> None:
    line = [tool, "-n", namespace, "-batch", "-"]
    subprocess.run(line, input="\n".join(commands), text=True, check=True, timeout=30)


def sweep() -> None:
    """Removes hosts whose process is gone: it was killed before it could do so itself."""
    with Path(SCRIPT).open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Two processes that remove the same hosts would both fail.
        listed = subprocess.run(["ip", "netns", "list"], capture_output=True, text=True, check=True, timeout=30).stdout
        for pid in re.findall(r"^pc(\d+)h-switch\b", listed, re.MULTILINE):
            if not Path(f"/proc/{pid}").exists():
                subprocess.run([SCRIPT, "down", f"pc{pid}h"], check=True, timeout=60)
