"""Identifies the installed MPI, and builds the command line of its mpirun."""

import os
import re
import subprocess
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

from ...runtime.environment.hostlist import Host, parse_hosts, place
from ...runtime.environment.mpi_library import INTEL_MPI
from ..error import CommandError
from . import slurm

# Open MPI's mpirun refuses root without both variables, and a container often has no other user.
AS_ROOT = {f"{prefix}_ALLOW_RUN_AS_ROOT{suffix}": "1" for prefix in ("OMPI", "PRTE") for suffix in ("", "_CONFIRM")}
_ESCAPE_PREFIX = "pycoll-argument="  # rank.sh strips this prefix.
_PML_VARIABLE = "OMPI_MCA_pml"
_TCP_FLAGS_VARIABLE = "OMPI_MCA_btl_tcp_flags"
# Open MPI's default flags without "put". If the receiver of a put over TCP dies, the sender of Open MPI 5.0 takes a
# lock that it holds already, and never returns from MPI. Without put, long messages travel in fragments, whose default
# size of 128 KiB would cost a fast link a fifth of its bandwidth.
TCP_WITHOUT_PUT = {
    _TCP_FLAGS_VARIABLE: "send,inplace,need-ack,need-csum,hetero-rdma",
    "OMPI_MCA_btl_tcp_max_send_size": "1048576",
}


@dataclass(frozen=True)
class Mpi:
    """An MPI's launcher: its path, its family ("Open MPI", "MPICH" or "unknown"), and the version as numbers.

    ulfm: whether to enable Open MPI 5's fault tolerance, which lets the other ranks continue when one dies, but rules
        out UCX, OFI's matching layer and PSM2. None enables it unless the MPI is configured to use one of those.
    name: the product, such as Intel MPI, if its flags differ from its family's; otherwise "".
    """

    mpirun: str
    vendor: str
    version: tuple[int, ...]
    ulfm: bool | None = None
    name: str = ""

    @property
    def has_ulfm(self) -> bool:
        return self.vendor == "Open MPI" and self.version >= (5,)

    def __str__(self) -> str:
        return f"{self.name or self.vendor} {'.'.join(map(str, self.version))}".strip()


@dataclass(frozen=True)
class Placement:
    """The placement of `ranks` ranks, of which `here` run on this machine's `cores` cores.

    hosts: mpirun's host list, such as "a:2,b:2", or "" if no hosts are named.
    bind: the value of --bind: "auto", "core" or "none".
    """

    ranks: int
    here: int
    cores: int
    hosts: str = ""
    bind: str = "auto"

    @property
    def crowded(self) -> bool:
        """Whether this machine has more ranks than cores."""
        return self.here > self.cores

    @property
    def bound(self) -> int:
        """The number of cores that each rank is bound to, or 0 without binding."""
        if self.bind == "none" or (self.bind == "auto" and self.crowded):
            return 0
        return max(1, self.cores // self.here)


@cache
def identify(mpirun: str) -> Mpi:
    """Returns the MPI family and version that `mpirun --version` reports."""
    try:
        # Intel's mpirun is a script that looks for its neighbours in PATH.
        env = os.environ | AS_ROOT | {"PATH": f"{os.environ.get('PATH', os.defpath)}:{Path(mpirun).parent}"}
        done = subprocess.run([mpirun, "--version"], capture_output=True, text=True, timeout=20, env=env)
        output = done.stdout + done.stderr
    except (OSError, subprocess.SubprocessError) as error:
        output = str(error)
    for vendor, name, pattern in (
        ("Open MPI", "", r"\(Open(?: MPI|RTE)\)\s+v?([\d.]+)"),
        ("MPICH", INTEL_MPI, r"Intel\(R\) MPI.*?Version\s+([\d.]+)"),
        ("MPICH", "", r"HYDRA[\s\S]*?Version:\s+([\d.]+)"),
    ):
        if found := re.search(pattern, output):
            hydra = Path(mpirun).with_name("mpiexec.hydra")  # Intel's script would not pass signals on to it.
            path = str(hydra) if name == INTEL_MPI and hydra.exists() else mpirun
            return Mpi(path, vendor, tuple(int(number) for number in found[1].split(".") if number), name=name)
    return Mpi(mpirun, "unknown", ())


def command(
    mpi: Mpi, placement: Placement, env: Mapping[str, str], program: Sequence[str], inherited: Iterable[str] = ()
) -> list[str]:
    """Returns the command line that starts `program` on every rank, with `env` added to its environment.

    The flags keep the other ranks alive when one dies, so that they can raise an exception.

    inherited: names of variables in mpirun's own environment that ranks on other hosts need. Only Open MPI needs this
        list, since MPICH forwards all variables.
    """
    is_local = not placement.hosts or bool(re.fullmatch(r"localhost(:\d+)?", placement.hosts))
    changes = slurm.changes_for_mpirun(placement.ranks, is_local=is_local)
    if not changes or mpi.vendor == "unknown":
        return _vendor_command(mpi, placement, env, program, inherited)
    words = [word for name, value in changes.items() for word in ([f"{name}={value}"] if value else ["-u", name])]
    placement = replace(placement, hosts=placement.hosts or f"localhost:{placement.ranks}")
    originals = {name: os.environ[name] for name in changes}  # The ranks get these.
    return ["env", *words, *_vendor_command(mpi, placement, {**originals, **env}, program, inherited)]


def _vendor_command(
    mpi: Mpi, placement: Placement, env: Mapping[str, str], program: Sequence[str], inherited: Iterable[str]
) -> list[str]:
    ranks = ["-n", str(placement.ranks)]
    if mpi.name == INTEL_MPI:
        return [mpi.mpirun, *_intel_mpi_arguments(placement, env, program)]
    if mpi.vendor == "Open MPI":
        return [mpi.mpirun, *_open_mpi_flags(mpi, placement, env, inherited), *ranks, *program]
    if mpi.vendor == "MPICH":
        return [mpi.mpirun, *_mpich_flags(placement, env), *ranks, *program]
    # Every launcher takes -n, but each has its own flag for variables.
    return [mpi.mpirun, *ranks, "env", *(f"{name}={value}" for name, value in env.items()), *program]


def uses_ulfm(mpi: Mpi, env: Mapping[str, str]) -> bool:
    """Returns whether mpirun is to enable ULFM, which hangs or crashes over any PML but ob1.

    env: the variables that the ranks get beyond this process's environment.
    """
    return mpi.has_ulfm and (
        _allows(_configured_mca_parameter(mpi, env, _PML_VARIABLE), "ob1") if mpi.ulfm is None else mpi.ulfm
    )


def marked(program: Sequence[str], *, is_shown: bool) -> list[str]:
    """Returns the program's command line, with a prefix on the words that mpirun would interpret. rank.sh removes it.

    Even among a program's arguments, mpirun takes ":" for the start of another program, and Open MPI's mpirun acts on
    some of its own options. Which ones varies with its version, so every word that starts with "-" is escaped.

    is_shown: the command is printed for people to read, so only the options known to be affected are escaped.
    """
    options = r"--?(\w*mca|(map|rank)-?by|bind-?to|runtime-options|rtos|personality|app)(=|$)" if is_shown else "-"
    return [_ESCAPE_PREFIX + word if re.match(rf":?$|{options}|{_ESCAPE_PREFIX}", word) else word for word in program]


def slots_of(mpi: Mpi, placement: Placement, hosts: Sequence[Host]) -> str:
    """Returns the value of rank.sh's --slots: how many consecutive ranks mpirun places on each host, as "4,4,2".

    If there are more ranks than slots, MPICH starts again at the first host.
    """
    if mpi.vendor == "MPICH" and mpi.name != INTEL_MPI:
        return ",".join(str(host.ranks) for host in parse_hosts("--hosts", placement.hosts))
    return ",".join(str(host.ranks) for host in hosts)


def remote_shell_of(ssh: str) -> str:
    """Returns the remote shell that mpirun is configured to use, or `ssh` if there is none."""
    names = ("PRTE_MCA_plm_ssh_agent", "OMPI_MCA_plm_rsh_agent", "HYDRA_LAUNCHER_EXEC", "I_MPI_HYDRA_BOOTSTRAP_EXEC")
    return next((os.environ[name].partition(" : ")[0] for name in names if os.environ.get(name)), ssh)


def host_list(mpi: Mpi, entries: Sequence[Host], ranks: int) -> str:
    """Returns the hosts as an argument for mpirun."""
    for entry in entries:
        if not re.fullmatch(r"[\w.:%@+-]+", entry.name):  # mpirun puts names into commands of a remote shell
            raise CommandError(f"host {entry.name!r}: for mpirun, wanted a name of letters, digits and . - _ @")
    hosts = place(entries)
    if mpi.name == INTEL_MPI:  # It is told the ranks of each host.
        try:
            hosts = place(entries, ranks)
        except ValueError as error:
            raise CommandError(f"--hosts: {error}") from None
    elif all(entry.slots is None for entry in entries):
        # Open MPI gives each host one slot, whereas MPICH cycles through the hosts.
        if mpi.vendor == "Open MPI" and ranks > len(entries):
            hosts = place(entries, ranks)
        elif len(hosts) == len(entries):
            hosts = list(entries)
    return ",".join(map(str, hosts))


def _configured_mca_parameter(mpi: Mpi, env: Mapping[str, str], variable: str) -> str:
    """Returns an MCA parameter that is a list, such as "ucx" or "^cm", or "" if no variable or file sets it."""
    env = {**os.environ, **env}
    if variable in env:
        return env[variable]
    line = rf"^[ \t]*{variable.removeprefix('OMPI_MCA_')}[ \t]*=[ \t]*([\w,^-]*)"
    prefix = Path(env.get("OPAL_PREFIX") or Path(mpi.mpirun).resolve().parent.parent)
    folders = [prefix / "etc", *(sorted(Path("/etc").glob("openmpi*")) if prefix.is_relative_to("/usr") else ())]
    usual = [Path(env.get("HOME", "/"), ".openmpi/mca-params.conf"), *(f / "openmpi-mca-params.conf" for f in folders)]
    named = env.get("OMPI_MCA_mca_base_param_files")
    for file in map(Path, named.split(",")) if named else usual:
        with suppress(OSError):
            if found := re.findall(line, file.read_text("latin-1"), re.MULTILINE):
                return found[-1]
    return ""


def _allows(selection: str, component: str) -> bool:
    """Returns whether a list of Open MPI's components, which a leading ^ negates, allows `component`."""
    return not selection or (component in selection.lstrip("^").split(",")) != selection.startswith("^")


def _open_mpi_flags(mpi: Mpi, placement: Placement, env: Mapping[str, str], inherited: Iterable[str]) -> list[str]:
    if uses_ulfm(mpi, env):
        flags, pml = ["--with-ft", "ulfm"], _configured_mca_parameter(mpi, env, _PML_VARIABLE)
        if pml and (_allows(pml, "ucx") or _allows(pml, "cm")):  # --with-ft makes ob1 only the default.
            env = {**env, _PML_VARIABLE: "ob1"}
        if not _configured_mca_parameter(mpi, env, _TCP_FLAGS_VARIABLE):
            unset = {
                name: value for name, value in TCP_WITHOUT_PUT.items() if not _configured_mca_parameter(mpi, env, name)
            }
            env = {**unset, **env}
    elif mpi.has_ulfm:
        flags = ["-x", "OMPI_MCA_mpi_ft_enable=0"]  # Ranks read this too.
    else:
        flags = ["--mca", "orte_enable_recovery", "1"]
    if placement.hosts:
        flags += ["--host", placement.hosts]
    if placement.crowded:
        flags += ["--map-by", ":OVERSUBSCRIBE"]
    elif placement.bound > 1:
        flags += ["--map-by", f"slot:PE={placement.bound}"]
    flags += ["--bind-to", "core" if placement.bound else "none"]
    for name, value in env.items():
        flags += ["-x", f"{name}={value}"]
    for name in inherited:
        flags += [] if name in env else ["-x", name]
    return flags


def _mpich_flags(placement: Placement, env: Mapping[str, str]) -> list[str]:
    flags = ["-disable-auto-cleanup", "-bind-to", f"core:{placement.bound}" if placement.bound else "none"]
    if placement.hosts:
        flags += ["-hosts", placement.hosts]
    for name, value in env.items():
        flags += ["-genv", name, value]
    return flags


def _intel_mpi_arguments(placement: Placement, env: Mapping[str, str], program: Sequence[str]) -> list[str]:
    """Returns the arguments for Intel MPI's mpirun.

    Each host gets its own section, since Intel MPI ignores the rank counts in -hosts. Binding is set by variables,
    since it also ignores MPICH's -bind-to.
    """
    pinning = {"I_MPI_PIN_DOMAIN": "auto:compact"} if placement.bound else {"I_MPI_PIN": "0"}
    if placement.bind == "auto" and any(name.startswith("I_MPI_PIN") for name in os.environ):
        pinning = {}
    words = ["-disable-auto-cleanup"]
    for name, value in {**pinning, **env}.items():
        words += ["-genv", name, value]
    if not placement.hosts:
        return [*words, "-n", str(placement.ranks), *program]
    for host, _, ranks in (entry.rpartition(":") for entry in placement.hosts.split(",")):
        words += ["-host", host.strip("[]"), "-n", ranks, *program, ":"]
    return words[:-1]
