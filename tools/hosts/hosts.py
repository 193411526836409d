"""Hosts on one machine, for tests and benchmarks: hosts.sh for Python, and how each MPI starts ranks on them."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import IO

HERE = Path(__file__).resolve().parent
SCRIPT, LAUNCHER = str(HERE / "hosts.sh"), str(HERE / "launcher.sh")
FLOWS = 251  # that a host can tell apart; a prime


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


class Hosts:
    """`count` hosts with links of `rate` ("1gbit", "none"), up inside a `with`.

    delay: one way ("25ms"), for hosts far from each other. Then packets can be lost, too: `loss` ("0.1%").
    """

    def __init__(self, count: int, rate: str = "none", delay: str = "", loss: str = "") -> None:
        if (delay and rate == "none") or (loss and not delay):
            raise ValueError(f"hosts with delay {delay!r}, loss {loss!r}: a delay needs a rate, and a loss a delay")
        if delay and "," in rate:
            raise ValueError(f"hosts with delay {delay!r} and rates {rate!r}: far hosts have one interface")
        self.count, self.rate, self.delay, self.loss = count, rate, delay, loss
        self.group = f"pc{os.getpid()}h"  # of this process alone, so that two users do not meet

    def __enter__(self) -> Hosts:
        sweep()
        try:
            links = [self.rate, self.delay, self.loss or "0"]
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
    listed = subprocess.run(["ip", "netns", "list"], capture_output=True, text=True, check=True, timeout=30).stdout
    for pid in re.findall(r"^pc(\d+)h-switch\b", listed, re.MULTILINE):
        if not Path(f"/proc/{pid}").exists():
            subprocess.run([SCRIPT, "down", f"pc{pid}h"], check=True, timeout=60)
