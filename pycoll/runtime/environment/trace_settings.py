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

    events: the capacity of a communicator's event ring. timeline: the file written at the job's end. metrics: the host
    and first port for Prometheus. flight_dir: None means the user's cache. run_dir: the folder of the `pycoll run` that
    started the rank. breakdown: that command wants a breakdown of the time. interface, ports: the same as for the
    transports. metrics_key: the key whose guard protects the metrics, unless they are public. monitors: whether
    monitoring is on (PYCOLL_MONITOR).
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
