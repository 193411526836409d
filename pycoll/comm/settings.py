"""Settings from the environment: all names that there are, and what Python reads of them, once when a world is made."""

from __future__ import annotations

import difflib
import importlib.util
import os
from dataclasses import dataclass, field
from pathlib import Path

from ..arguments import check_name, check_number
from ..errors import InvalidArgument
from ..logger import FORMATS, log, set_format
from ..trace.settings import TraceSettings
from .job import Job
from .tuning import Rule, load_rules

#: What users may set. docs/transports.md says what each means; a test compares.
NAMES = (
    "PYCOLL_ALGO",
    "PYCOLL_CUDA_MPI",
    "PYCOLL_EVENTS",
    "PYCOLL_FLIGHT_DIR",
    "PYCOLL_FLIGHT_PREFIX",
    "PYCOLL_HEARTBEAT",
    "PYCOLL_INTERFACE",
    "PYCOLL_INTERFACES",
    "PYCOLL_JOIN",
    "PYCOLL_LIBMPI",
    "PYCOLL_LOG",
    "PYCOLL_LOG_FORMAT",
    "PYCOLL_METRICS",
    "PYCOLL_NCCL",  # read by csrc/device/nccl_library.cc
    "PYCOLL_SECRET",
    "PYCOLL_SILENCE",
    "PYCOLL_SIMD",  # read by csrc/kernels/simd.cc
    "PYCOLL_SINGLE_COPY",  # read by csrc/transport/shm/probe.cc, as is the next one
    "PYCOLL_STORES",
    "PYCOLL_TIMELINE",
    "PYCOLL_TIMEOUT",
    "PYCOLL_TRANSPORT",
    "PYCOLL_TUNED",
    "PYCOLL_WEIGHT",
)
#: What the command `pycoll` tells the processes that it starts.
FROM_COMMAND = (
    "PYCOLL_DOCTOR_GPU",
    "PYCOLL_RUN_BREAKDOWN",
    "PYCOLL_RUN_DIR",
    "PYCOLL_RUN_LOGS",
    "PYCOLL_RUN_RANK",
    "PYCOLL_RUN_TAG",
)

_LEVELS = ("debug", "info", "warning", "error", "critical")


@dataclass(frozen=True)
class Settings:
    """transport "auto", "shm", "mpi" or "tcp"; algo a name or None; rules: the measured table.

    timeout: seconds that an operation may take. silence: seconds that a rank of another host may leave a question
    without an answer over MPI. heartbeat: seconds that it may give no sign of life. interface: names of the
    network interfaces for TCP, with commas; "": any. interfaces: that data take at the same time. secret: that ranks
    know who meet without MPI or torch. join: addresses of members of a job under way, one of whom lets this process in.
    weight: this rank's votes on which side of a partition goes on. job: where ranks come that are started again.
    lobby_port: at which others have known this rank before it rejoined.
    expects_losses: ranks go on when one is lost, so one that is stopped is lost after `heartbeat` on this node, too.
    cuda_mpi: whether MPI is tried with the memory of CUDA devices; None: if it says that it takes that. refusal: a
    sentence that says what was wrong with all this, or "": make_group() raises it on all ranks.
    """

    timeout: float = 300.0
    silence: float = 4.0
    transport: str = "auto"
    algo: str | None = None
    rules: list[Rule] = field(default_factory=list)
    refusal: str = ""
    cuda_mpi: bool | None = None
    heartbeat: float = 0.25
    interface: str = ""
    secret: str = field(default="", repr=False)
    interfaces: tuple[str, ...] = ()
    join: tuple[str, ...] = ()
    weight: int = 1
    trace: TraceSettings = field(default_factory=TraceSettings)
    expects_losses: bool = False
    job: Job | None = None
    lobby_port: int = 0

    @staticmethod
    def from_environment(timeout: float | None = None, transport: str | None = None) -> Settings:
        """Arguments win over PYCOLL_TIMEOUT, PYCOLL_TRANSPORT, PYCOLL_ALGO; these over what is shipped."""
        try:
            return Settings._read(timeout, transport)
        except InvalidArgument as wrong:
            return Settings(refusal=str(wrong))

    @staticmethod
    def _read(timeout: float | None, transport: str | None) -> Settings:
        if level := os.environ.get("PYCOLL_LOG"):
            log.setLevel(check_name("init", "PYCOLL_LOG", level.lower(), _LEVELS).upper())
        set_format(check_name("init", "PYCOLL_LOG_FORMAT", os.environ.get("PYCOLL_LOG_FORMAT") or "text", FORMATS))
        if timeout is not None:
            seconds = _seconds("timeout", timeout)
        else:
            seconds = _seconds("PYCOLL_TIMEOUT", os.environ.get("PYCOLL_TIMEOUT") or Settings.timeout)
        silence = _seconds("PYCOLL_SILENCE", os.environ.get("PYCOLL_SILENCE") or Settings.silence)
        heartbeat = _seconds("PYCOLL_HEARTBEAT", os.environ.get("PYCOLL_HEARTBEAT") or Settings.heartbeat)
        interface, secret = os.environ.get("PYCOLL_INTERFACE") or "", os.environ.get("PYCOLL_SECRET") or ""
        chosen = transport or os.environ.get("PYCOLL_TRANSPORT") or "auto"
        check_name("init", "transport", chosen, ("auto", "shm", "mpi", "tcp"))
        cuda_mpi = None
        if tried := os.environ.get("PYCOLL_CUDA_MPI"):
            cuda_mpi = check_name("init", "PYCOLL_CUDA_MPI", tried, ("0", "1")) == "1"
        algo = os.environ.get("PYCOLL_ALGO") or None
        interfaces = tuple(name for name in (os.environ.get("PYCOLL_INTERFACES") or "").split(",") if name)
        join = tuple(place for place in (os.environ.get("PYCOLL_JOIN") or "").split(",") if place)
        return Settings(
            seconds,
            silence,
            chosen,
            algo,
            _measured(),
            "",
            cuda_mpi,
            heartbeat,
            interface,
            secret,
            interfaces,
            join,
            _count("PYCOLL_WEIGHT", os.environ.get("PYCOLL_WEIGHT") or "1"),
            _trace(interface or ",".join(interfaces), secret),
        )


def _count(name: str, given: str) -> int:
    if not given.isdecimal() or not 0 < int(given) <= 10**6:
        raise InvalidArgument(f"init: {name} is {given!r}, wanted a whole number from 1 to 1000000")
    return int(given)


def _trace(interface: str, secret: str) -> TraceSettings:
    timeline = _path(os.environ.get("PYCOLL_TIMELINE"))
    if timeline and timeline.exists() and not timeline.is_file():
        raise InvalidArgument(f"init: PYCOLL_TIMELINE is {timeline}, wanted a regular file such as out.json.gz")
    events = 65000 if timeline else TraceSettings.events  # it is emptied twenty times a second
    return TraceSettings(
        _count("PYCOLL_EVENTS", os.environ.get("PYCOLL_EVENTS") or str(events)),
        timeline,
        _metrics(os.environ.get("PYCOLL_METRICS")),
        _path(os.environ.get("PYCOLL_FLIGHT_DIR")),
        (os.environ.get("PYCOLL_FLIGHT_PREFIX") or TraceSettings.flight_prefix).removesuffix(":"),
        _path(os.environ.get("PYCOLL_RUN_DIR")),
        os.environ.get("PYCOLL_RUN_BREAKDOWN") == "1",
        interface,
        secret,
    )


def _path(given: str | None) -> Path | None:
    return Path(given).absolute() if given else None  # the program may change its directory


def _metrics(given: str | None) -> tuple[str, int] | None:
    if not given:
        return None
    host, _, port = given.rpartition(":")
    if not port.isdecimal() or not 0 < int(port) < 1 << 16:
        raise InvalidArgument(f'init: PYCOLL_METRICS is {given!r}, wanted ":port" or "host:port"')
    if not importlib.util.find_spec("prometheus_client"):
        raise InvalidArgument("init: PYCOLL_METRICS needs prometheus-client: pip install prometheus-client")
    return host.strip("[]"), int(port)


def _measured() -> list[Rule]:
    try:
        return load_rules(tuned_path())
    except RuntimeError as error:
        if isinstance(error, InvalidArgument):
            raise
        return []  # a user without a home folder has not tuned


def tuned_path() -> Path:
    """Where `pycoll tune` writes this machine's table; PYCOLL_TUNED names another file."""
    if named := os.environ.get("PYCOLL_TUNED"):
        return Path(named)
    return Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config") / "pycoll" / "tuned.json"


def named_mpi_library() -> str:
    """The file that PYCOLL_LIBMPI names, or ""."""
    return os.environ.get("PYCOLL_LIBMPI") or ""


def warn_of_unknown() -> None:
    """One warning for all PYCOLL_* in the environment that nothing reads; PYCOLL_TEST_* are the tests' own."""
    known = {*NAMES, *FROM_COMMAND}
    unknown = sorted(
        name
        for name in os.environ
        if name.startswith("PYCOLL_") and name not in known and not name.startswith("PYCOLL_TEST_")
    )
    if unknown:
        nearest = [f"{name} (the nearest is {difflib.get_close_matches(name, NAMES, 1, 0)[0]})" for name in unknown]
        log.warning("init: the environment has settings that pycoll does not know: %s", ", ".join(nearest))


def _seconds(what: str, given: float | str) -> float:
    try:
        seconds: float | str = float(given)
    except (TypeError, ValueError):
        seconds = given
    return check_number("init", f"{what}, in seconds,", seconds, above=0)
