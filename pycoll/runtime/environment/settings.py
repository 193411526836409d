"""The names of all PYCOLL_* environment variables, and their parsing into Settings when a world is created."""

from __future__ import annotations

import difflib
import importlib.util
import os
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING

from _pycoll_startup.torch import secure_backends

from ...base.arguments import check_name
from ...base.logger import FORMATS, log, set_format
from ...errors import InvalidArgument
from ..security.key import Key
from . import variables
from .job_key import clear_key, job_key
from .link_speed import LinkSpeed, pinned_speed
from .sites import Listed, listed_sites, listed_speedup
from .trace_settings import TraceSettings
from .tuning import Rule, algorithm_names, load_rules

if TYPE_CHECKING:
    from .job import Job
    from .ports import PortSettings

#: The variables that users may set. A test compares them with docs/settings.md, which explains each.
NAMES = (
    "PYCOLL_ADDRESS",
    "PYCOLL_ALGO",
    "PYCOLL_AUDIT",
    "PYCOLL_CODEC",
    "PYCOLL_CODEC_THREADS",  # also read by csrc/core/codec_threads.cc
    "PYCOLL_CUDA_DIRECT",  # read by csrc/device/trial.cc
    "PYCOLL_CUDA_MPI",
    "PYCOLL_EVENTS",
    "PYCOLL_FLIGHT_DIR",
    "PYCOLL_FLIGHT_PREFIX",
    "PYCOLL_HEARTBEAT",
    "PYCOLL_IDENTITY",
    "PYCOLL_INTERFACE",
    "PYCOLL_INTERFACES",
    "PYCOLL_INVARIANT",
    "PYCOLL_ROUND_ONCE",
    "PYCOLL_JOB_ID",
    "PYCOLL_JOIN",
    "PYCOLL_KEY_PASSPHRASE",  # read by security/certificates.py
    "PYCOLL_LIBMPI",
    "PYCOLL_KEEP_NCCL",  # read by _pycoll_startup/state.py
    "PYCOLL_LINK",
    "PYCOLL_LOG",
    "PYCOLL_LOG_FORMAT",
    "PYCOLL_LOSSLESS",
    "PYCOLL_MESSAGE_BUFFER",
    "PYCOLL_METRICS",
    "PYCOLL_MIGRATE",  # read by csrc/transport/shm/migration.cc
    "PYCOLL_MONITOR",
    "PYCOLL_MPI_ZERO_COPY",
    "PYCOLL_NCCL",  # read by csrc/device/nccl_library.cc
    "PYCOLL_POLICY",
    "PYCOLL_PORT",
    "PYCOLL_REPLACE_GLOO",  # read by _pycoll_startup/state.py
    "PYCOLL_REPLACE_JAX",
    "PYCOLL_REPLICA_CHECK",
    "PYCOLL_SECRET",
    "PYCOLL_SECURE",
    "PYCOLL_SIMD",  # read by csrc/kernels/simd.cc
    "PYCOLL_SINGLE_COPY",  # read by csrc/transport/shm/probe.cc, as is the next one
    "PYCOLL_STORES",
    "PYCOLL_SITE",
    "PYCOLL_SITES",
    "PYCOLL_SYNC_EVERY",
    "PYCOLL_TIMELINE",
    "PYCOLL_TIMEOUT",
    "PYCOLL_TRANSPORT",
    "PYCOLL_TUNED",
    "PYCOLL_WEIGHT",
)
#: Settings that a job must not count on, with what to do instead.
REMOVED = {
    "PYCOLL_DDP_CODEC": "set PYCOLL_CODEC instead, or on a single host register pycoll.torch.compress_hook",
    "PYCOLL_ERROR_RESET_PER_RANK": "unset it, and each host sends the sum of its ranks' changes",
    "PYCOLL_SILENCE": "set PYCOLL_HEARTBEAT instead, which is at least 4 s over MPI",
}
#: The codecs that train well with an unchanged optimizer.
IMPOSED_CODECS = (
    *("none", "auto", "int8", "int4", "elias", "elias:1", "elias:2", "elias:3", "bf16", "fp16", "fp8"),
    *("lowrank:0.0625", "lowrank:0.125", "lowrank:0.25", "lowrank:0.5", "lowrank:1"),
)
#: The variables that the command `pycoll` sets for the processes that it starts.
FROM_COMMAND = (
    "PYCOLL_DOCTOR_GPU",
    "PYCOLL_RUN_BREAKDOWN",
    "PYCOLL_RUN_DIR",
    "PYCOLL_RUN_FEDERATION",
    "PYCOLL_RUN_KEY",
    "PYCOLL_RUN_LOGS",
    "PYCOLL_RUN_NO_MPI",
    "PYCOLL_RUN_RANK",
    "PYCOLL_RUN_TAG",
    "PYCOLL_RUN_TASK",
    "PYCOLL_RUN_HOST",
    "PYCOLL_RUN_CPUS",
    "PYCOLL_RUN_JAX_PORT",
)

_LOG_LEVELS = ("debug", "info", "warning", "error", "critical", "notset")
_LEVEL_SYNONYMS = {"warn": "warning", "fatal": "critical"}  # Python's logging knows them
_TRANSPORTS = ("auto", "shm", "mpi", "tcp")
_LONGEST_SILENCE = 1e8  # seconds, three years: the core adds multiples of it to a clock of nanoseconds


@dataclass(frozen=True)
class Settings:
    """The settings of a communicator.

    transport: "auto", "shm", "mpi" or "tcp".
    algo: the collective algorithm that PYCOLL_ALGO names, or None.
    rules: the table of fastest algorithms from `pycoll tune`.
    timeout: seconds that an operation may take.
    heartbeat: seconds without a heartbeat until a rank counts as lost; None: the default of patience.py.
    interface: names of the network interfaces for TCP, with commas; "": any.
    interfaces: the network interfaces across which data are striped.
    spreads: also stripe across the interfaces in `interface` that all ranks have.
    key: the job's key.
    join: addresses of members of a running job that this process is to join.
    weight: this rank's votes in the quorum after a network partition.
    job: the launcher's rank and rendezvous address, at which restarted ranks find the job.
    join_port: the port of this rank's join server before it rejoined.
    ports: the settings of this process's shared port (PYCOLL_PORT, PYCOLL_ADDRESS), if any.
    job_id: PYCOLL_JOB_ID, which tells apart jobs that use the same rendezvous address.
    directed: `join` comes from a redirect at the rendezvous address.
    expects_losses: the job continues when a rank is lost, so the timeouts for a silent or stopped rank are shorter.
    later_timeout: the timeout that replaces `timeout` once the group is made, or 0.
    tentative: the group may be discarded unused, so closing a new TCP link does not wait for its data to arrive.
    lossless: "on", "off" or "auto", if the user has chosen a mode of lossless compression.
    cuda_mpi: whether to pass CUDA memory to MPI; None: only if MPI reports that it is CUDA-aware.
    refusal: the error message if these settings are invalid, or "". make_group() raises it on all ranks.
    warning: a message that make_group() logs on rank 0, or "".
    invariant: sums use a fixed order of additions (PYCOLL_INVARIANT).
    site, sites, site_speedup: PYCOLL_SITE, and the hosts and the speed ratio in PYCOLL_SITES; see sites.py.
    message_buffer: how many bytes of messages a rank buffers before matching receives are posted.
    speed: the link speed, if PYCOLL_LINK sets it.
    avoids_mpi: an MPI has started the ranks, but the user has not chosen it to carry data between machines.
    """

    timeout: float = 300.0
    transport: str = "auto"
    algo: str | None = None
    rules: list[Rule] = field(default_factory=list)
    refusal: str = ""
    cuda_mpi: bool | None = None
    heartbeat: float | None = None
    interface: str = ""
    key: Key = field(default_factory=Key)
    interfaces: tuple[str, ...] = ()
    join: tuple[str, ...] = field(default=(), repr=False)
    weight: int = 1
    trace: TraceSettings = field(default_factory=TraceSettings)
    expects_losses: bool = False
    later_timeout: float = 0
    mpi_zero_copy: bool = False
    codec_threads: int = 0  # 0 chooses the number from the rank's cores
    tentative: bool = False
    job: Job | None = None
    join_port: int = 0
    warning: str = ""
    ports: PortSettings | None = None
    job_id: str = ""
    directed: bool = False
    lossless: str | None = None
    spreads: bool = False
    invariant: bool = False
    round_once: bool = False
    site: str = ""
    sites: Listed = ()
    site_speedup: int = 0
    message_buffer: int = 32 << 20
    speed: LinkSpeed | None = None
    avoids_mpi: bool = False

    @staticmethod
    def from_environment(
        timeout: float | None = None, transport: str | None = None, interface: tuple[str, ...] = ()
    ) -> Settings:
        """Reads the settings. Arguments override PYCOLL_TIMEOUT and PYCOLL_TRANSPORT, and variables override defaults.

        interface: the replaced backend's network interfaces, which PYCOLL_INTERFACE and PYCOLL_INTERFACES override.
        """
        key = job_key()  # An error in a secure job's key cannot be sent to the other ranks, so it is raised here.
        if key.guard:
            secure_backends()
        try:
            return Settings._read(timeout, transport, key, interface)
        except InvalidArgument as error:
            # The other ranks can only be told of the error if the key, the id and the ports are kept.
            key = key if key.guard else clear_key(joins=False)
            refused = Settings(refusal=str(error), key=key, job_id=variables.text("PYCOLL_JOB_ID"))
            with suppress(InvalidArgument):
                return replace(refused, ports=_read_ports(""))
            return refused

    @staticmethod
    def _read(timeout: float | None, transport: str | None, key: Key, default_interface: tuple[str, ...]) -> Settings:
        set_up_logging()
        if refusal := next(filter(None, map(refusal_of, REMOVED)), ""):
            raise InvalidArgument(f"init: {refusal}")
        if timeout is not None:
            seconds = variables.checked_seconds("timeout", timeout)
        else:
            seconds = variables.seconds("PYCOLL_TIMEOUT", Settings.timeout)
        interface, interfaces = ",".join(variables.items("PYCOLL_INTERFACE")), variables.items("PYCOLL_INTERFACES")
        spreads = not interface and not interfaces and len(default_interface) > 1
        if not interface and not interfaces:
            interface = ",".join(default_interface)
        join = variables.items("PYCOLL_JOIN")
        for name in ("PYCOLL_CUDA_DIRECT", "PYCOLL_MIGRATE"):
            variables.flag(name)  # The core reads it later, when it can no longer reject an invalid value.
        variables.flag("PYCOLL_REPLACE_GLOO")  # `import torch` reads these two, and cannot reject them either.
        variables.flag("PYCOLL_KEEP_NCCL")
        rules, warning = _read_tuning_table()
        transport = transport_named(transport) if transport else _read_transport()
        if key.guard and transport == "mpi":
            raise InvalidArgument(
                "init: transport is mpi, which carries data in plaintext; wanted auto or tcp in a secure job"
            )
        return Settings(
            timeout=seconds,
            heartbeat=_read_silence_timeout("PYCOLL_HEARTBEAT"),
            transport=transport,
            algo=_read_algo(),
            rules=rules,
            warning=warning,
            codec_threads=variables.count("PYCOLL_CODEC_THREADS", 0),
            mpi_zero_copy=bool(variables.flag("PYCOLL_MPI_ZERO_COPY")),
            lossless=lossless_mode(),
            cuda_mpi=variables.flag("PYCOLL_CUDA_MPI"),
            interface=interface,
            key=key,
            interfaces=interfaces,
            spreads=spreads,
            join=join,
            weight=variables.count("PYCOLL_WEIGHT", 1),
            trace=_read_trace_settings(interface or ",".join(interfaces), key),
            ports=_read_ports(interface or ",".join(interfaces)),
            job_id=variables.text("PYCOLL_JOB_ID"),
            invariant=bool(variables.flag("PYCOLL_INVARIANT")),
            round_once=bool(variables.flag("PYCOLL_ROUND_ONCE")),
            site=variables.text("PYCOLL_SITE"),
            sites=listed_sites(variables.text("PYCOLL_SITES")),
            site_speedup=listed_speedup(variables.text("PYCOLL_SITES")),
            message_buffer=variables.size("PYCOLL_MESSAGE_BUFFER", Settings.message_buffer),
            speed=pinned_speed(variables.text("PYCOLL_LINK")),
            avoids_mpi=bool(variables.text("PYCOLL_RUN_NO_MPI")),
        )


def set_up_logging() -> None:
    """Applies PYCOLL_LOG and PYCOLL_LOG_FORMAT. Raises InvalidArgument."""
    if level := variables.choice("PYCOLL_LOG", _LOG_LEVELS, _LEVEL_SYNONYMS):
        log.setLevel(level.upper())
    set_format(variables.choice("PYCOLL_LOG_FORMAT", FORMATS) or "text")


def refusal_of(name: str) -> str:
    """Returns the error message for a variable that pycoll has removed, or "" if it is unset or switched off."""
    if variables.text(name).lower() in ("", "0", "false", "off", "no", "none"):
        return ""
    return f"{name} is set, but pycoll has removed this setting; {REMOVED[name]}"


def transport_named(given: str) -> str:
    """Validates a transport's name, and returns "auto", "shm", "mpi" or "tcp"."""
    return check_name("init", "transport", given.strip().lower() if isinstance(given, str) else given, _TRANSPORTS)


def _read_silence_timeout(name: str) -> float | None:
    return min(variables.seconds(name, 0), _LONGEST_SILENCE) if variables.text(name) else None


def _read_transport() -> str:
    try:
        return transport_named(variables.text("PYCOLL_TRANSPORT") or "auto")
    except InvalidArgument as error:
        raise InvalidArgument(f"{error} in PYCOLL_TRANSPORT") from None


def _read_algo() -> str | None:
    given = variables.text("PYCOLL_ALGO")
    if given and given.lower() not in algorithm_names():
        raise InvalidArgument(f'algo is "{given}", wanted one of {", ".join(algorithm_names())} in PYCOLL_ALGO')
    return given.lower() or None


def _read_ports(interface: str) -> PortSettings | None:
    ports, address = variables.text("PYCOLL_PORT"), variables.text("PYCOLL_ADDRESS")
    if not ports and not address:
        return None
    from .ports import parse_ports

    return parse_ports(ports, address, interface)


def _read_trace_settings(interface: str, key: Key) -> TraceSettings:
    timeline = variables.path("PYCOLL_TIMELINE")
    if timeline and timeline.exists() and not timeline.is_file():
        raise InvalidArgument(f"init: PYCOLL_TIMELINE is {timeline}, wanted a regular file such as out.json.gz")
    events = 65000 if timeline else TraceSettings.events  # A timeline drains the ring twenty times a second.
    scheme, _, metrics = variables.text("PYCOLL_METRICS").rpartition("://")
    if scheme.lower() not in (("", "http", "https") if key.guard else ("", "http")):
        raise InvalidArgument(
            f"init: PYCOLL_METRICS begins with {scheme}://, wanted http://, or https:// in a secure job"
        )
    monitors = variables.flag("PYCOLL_MONITOR") is not False
    if not monitors and (timeline or metrics or key.guard):
        user = "PYCOLL_TIMELINE" if timeline else "PYCOLL_METRICS" if metrics else "revocation in a secure job"
        raise InvalidArgument(f"init: PYCOLL_MONITOR is off, but {user} needs the monitor; unset PYCOLL_MONITOR")
    return TraceSettings(
        variables.count("PYCOLL_EVENTS", events),
        timeline,
        _parse_metrics_address(metrics),
        variables.path("PYCOLL_FLIGHT_DIR"),
        flight_prefix(),
        variables.path("PYCOLL_RUN_DIR"),
        bool(variables.flag("PYCOLL_RUN_BREAKDOWN")),
        interface,
        _read_ports(interface),
        key if key.guard and scheme.lower() != "http" else None,
        monitors,
    )


def flight_prefix() -> str:
    return (variables.text("PYCOLL_FLIGHT_PREFIX") or TraceSettings.flight_prefix).removesuffix(":")


def _parse_metrics_address(given: str) -> tuple[str, int] | None:
    if not given:
        return None
    host, _, port = given.rpartition(":")
    if not port.isdecimal() or not 0 < int(port) < 1 << 16:
        raise InvalidArgument(f'init: PYCOLL_METRICS is {given!r}, wanted ":port" or "host:port"')
    if not importlib.util.find_spec("prometheus_client"):
        raise InvalidArgument("init: PYCOLL_METRICS needs prometheus-client: pip install prometheus-client")
    return host.strip("[]"), int(port)


def _read_tuning_table() -> tuple[list[Rule], str]:
    """Returns the tuning table, and a warning if the file that PYCOLL_TUNED names is missing."""
    try:
        path = tuned_path()
    except RuntimeError:  # A user without a home folder has no table.
        return [], ""
    # Not an error: a job may name the file that `pycoll tune` is yet to write. /dev/null asks for no table.
    if variables.text("PYCOLL_TUNED") and str(path) != os.devnull and not os.path.isfile(path):  # noqa: PTH113
        return [], f"init: PYCOLL_TUNED is {path}, which is not a readable file; using the default algorithms"
    return load_rules(path), ""


def tuned_path() -> Path:
    """Returns the path of this machine's tuning table, which `pycoll tune` writes and PYCOLL_TUNED overrides."""
    if named := variables.file_name("PYCOLL_TUNED"):
        return Path(named)
    if folder := os.environ.get("XDG_CONFIG_HOME"):
        return Path(folder, "pycoll/tuned.json")
    return Path.home() / ".config/pycoll/tuned.json"


def lossless_mode() -> str | None:
    """Returns PYCOLL_LOSSLESS as "on", "off" or "auto", or None if it is unset. Raises InvalidArgument."""
    return variables.flag_or_auto("PYCOLL_LOSSLESS")


def replaces_jax() -> bool:
    """Whether PYCOLL_REPLACE_JAX is on. Raises InvalidArgument."""
    return bool(variables.flag("PYCOLL_REPLACE_JAX"))


def imposed_codec() -> str | None:
    """Returns the codec that PYCOLL_CODEC names, or None. Raises InvalidArgument."""
    codec = variables.choice("PYCOLL_CODEC", IMPOSED_CODECS, {"0": "none", "off": "none"})
    return None if codec == "none" else codec


def sync_every() -> int:
    """Returns PYCOLL_SYNC_EVERY, the steps between the exchanges of DDP's hosts. Raises InvalidArgument."""
    return variables.count("PYCOLL_SYNC_EVERY", 1)


def on_divergence() -> str:
    """Returns PYCOLL_REPLICA_CHECK, the action when replicas diverge: "raise" or "off". Raises InvalidArgument."""
    return variables.choice("PYCOLL_REPLICA_CHECK", ("raise", "off"), {"0": "off", "1": "raise"}) or "raise"


def named_mpi_library() -> str:
    """Returns the file that PYCOLL_LIBMPI names, or ""."""
    return variables.file_name("PYCOLL_LIBMPI")


def warn_of_unknown(operation: str = "init") -> None:
    """Warns once of all PYCOLL_* variables that nothing reads, except the tests' PYCOLL_TEST_*."""
    known = {*NAMES, *FROM_COMMAND}
    unknown = sorted(
        name
        for name in os.environ
        if name.startswith("PYCOLL_") and name not in known and not name.startswith("PYCOLL_TEST_")
    )
    if unknown:
        nearest = [f"{name} (the nearest is {difflib.get_close_matches(name, NAMES, 1, 0)[0]})" for name in unknown]
        log.warning("%s: the environment has settings that pycoll does not know: %s", operation, ", ".join(nearest))
