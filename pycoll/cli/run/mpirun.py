"""Which MPI is here, and how its mpirun is told what we mean."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from ...environment.hostlist import Host, place
from ..error import CommandError

# Open MPI's mpirun refuses root unless told twice; in a container root is all there is.
AS_ROOT = {f"{prefix}_ALLOW_RUN_AS_ROOT{suffix}": "1" for prefix in ("OMPI", "PRTE") for suffix in ("", "_CONFIRM")}
_MARK = "pycoll-argument="  # which rank.sh takes off


@dataclass(frozen=True)
class Mpi:
    """An MPI's launcher: its path, "Open MPI", "MPICH" or "unknown", and the version as numbers.

    ulfm: Open MPI 5 is to let survivors of a rank's death go on. It then excludes UCX, OFI's matching layer and PSM2.
    """

    mpirun: str
    vendor: str
    version: tuple[int, ...]
    ulfm: bool = True

    @property
    def has_ulfm(self) -> bool:
        return self.vendor == "Open MPI" and self.version >= (5,)

    def __str__(self) -> str:
        return f"{self.vendor} {'.'.join(map(str, self.version))}".strip()


@dataclass(frozen=True)
class Placement:
    """`ranks` in all, `here` of them on this machine of `cores`; hosts: "a:2,b:2" or ""; bind: auto, core or none."""

    ranks: int
    here: int
    cores: int
    hosts: str = ""
    bind: str = "auto"

    @property
    def crowded(self) -> bool:
        """More ranks than cores."""
        return self.here > self.cores

    @property
    def bound(self) -> int:
        """Cores that each rank is bound to; 0: none."""
        if self.bind == "none" or (self.bind == "auto" and self.crowded):
            return 0
        return max(1, self.cores // self.here)


@cache
def identify(mpirun: str) -> Mpi:
    """Asks mpirun who it is."""
    try:
        env = os.environ | AS_ROOT
        done = subprocess.run([mpirun, "--version"], capture_output=True, text=True, timeout=20, env=env)
        said = done.stdout + done.stderr
    except (OSError, subprocess.SubprocessError) as error:
        said = str(error)
    for vendor, pattern in (
        ("Open MPI", r"\(Open(?: MPI|RTE)\)\s+v?([\d.]+)"),
        ("MPICH", r"HYDRA[\s\S]*?Version:\s+([\d.]+)"),
    ):
        if found := re.search(pattern, said):
            return Mpi(mpirun, vendor, tuple(int(number) for number in found[1].split(".") if number))
    return Mpi(mpirun, "unknown", ())


def command(
    mpi: Mpi, at: Placement, env: Mapping[str, str], program: Sequence[str], inherited: Iterable[str] = ()
) -> list[str]:
    """The command line that starts `program` on every rank, with `env` added to its environment.

    inherited: variables of mpirun's own environment that ranks of other hosts need. MPICH passes all on by itself.
    Survivors of a rank's death go on, so that they can raise.
    """
    build = {"Open MPI": _open_mpi, "MPICH": _mpich}.get(mpi.vendor)
    flags = build(mpi, at, env) if build else []
    for name in inherited if mpi.vendor == "Open MPI" else ():
        flags += ["-x", name]
    return [mpi.mpirun, *flags, "-n", str(at.ranks), *program]


def has_fast_network() -> bool:
    """Whether this machine has an adapter for InfiniBand, RoCE, EFA, Omni-Path or Slingshot."""
    return any(any(Path("/sys/class", kind).glob("*")) for kind in ("infiniband", "cxi"))


def marked(program: Sequence[str]) -> list[str]:
    """The program's words as rank.sh takes them.

    Even among a program's arguments mpirun takes ":" for the start of another program, and Open MPI's takes --mca.
    """
    taken = re.compile(rf":$|--?\w*mca$|{_MARK}")
    return [_MARK + word if taken.match(word) else word for word in program]


def host_list(mpi: Mpi, entries: Sequence[Host], ranks: int) -> str:
    """The hosts as mpirun takes them."""
    for entry in entries:
        if not re.fullmatch(r"[\w.:%@+-]+", entry.name):  # mpirun puts names into commands of a remote shell
            raise CommandError(f"host {entry.name!r}: for mpirun, wanted a name of letters, digits and . - _ @")
    hosts = place(entries)
    if all(entry.slots is None for entry in entries):
        if mpi.vendor == "Open MPI" and ranks > len(entries):  # it gives each a slot, where MPICH goes round again
            hosts = place(entries, ranks)
        elif len(hosts) == len(entries):
            hosts = list(entries)
    return ",".join(map(str, hosts))


def _open_mpi(mpi: Mpi, at: Placement, env: Mapping[str, str]) -> list[str]:
    if mpi.has_ulfm:
        flags = ["--with-ft", "ulfm"] if mpi.ulfm else ["-x", "OMPI_MCA_mpi_ft_enable=0"]  # Ranks read this too.
    else:
        flags = ["--mca", "orte_enable_recovery", "1"]
    if at.hosts:
        flags += ["--host", at.hosts]
    if at.crowded:
        flags += ["--map-by", ":OVERSUBSCRIBE"]
    elif at.bound > 1:
        flags += ["--map-by", f"slot:PE={at.bound}"]
    flags += ["--bind-to", "core" if at.bound else "none"]
    for name, value in env.items():
        flags += ["-x", f"{name}={value}"]
    return flags


def _mpich(_: Mpi, at: Placement, env: Mapping[str, str]) -> list[str]:
    flags = ["-disable-auto-cleanup", "-bind-to", f"core:{at.bound}" if at.bound else "none"]
    if at.hosts:
        flags += ["-hosts", at.hosts]
    for name, value in env.items():
        flags += ["-genv", name, value]
    return flags
