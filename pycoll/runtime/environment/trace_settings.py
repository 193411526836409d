"""The settings for tracing, metrics and flight records, which environment/settings.py reads."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from ..security.key import Key

if TYPE_CHECKING:
    from .ports import PortSettings


@dataclass(frozen=True)
class TraceSettings:
    """The settings of a process's tracing and monitoring.

    events: the capacity of a communicator's ring buffer of trace events.
    timeline: the timeline file to write at the job's end, or None.
    metrics: the host and first port at which to serve Prometheus metrics, or None.
    flight_dir: the folder for flight records; None means the user's cache.
    flight_prefix: the backend name in flight records, for torch's fr_trace.
    run_dir: the folder of the `pycoll run` that started the rank.
    breakdown: `pycoll run` has asked for a breakdown of where the time went.
    interface, ports: the network interfaces and the shared port to listen on, as in Settings.
    metrics_key: a secure job's key, with which the metrics are served over mutual TLS; None serves plain HTTP.
    monitors: whether monitoring is on (PYCOLL_MONITOR).
    """

    events: int = 4000
    timeline: Path | None = None
    metrics: tuple[str, int] | None = None
    flight_dir: Path | None = None
    flight_prefix: str = "gloo"
    run_dir: Path | None = None
    breakdown: bool = False
    interface: str = ""
    ports: PortSettings | None = None
    metrics_key: Key | None = None
    monitors: bool = True
