"""What the environment asks to be shown; environment/settings.py reads it."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from ..security.key import Key

if TYPE_CHECKING:
    from .ports import PortSettings


@dataclass(frozen=True)
class TraceSettings:
    """events: that a communicator's ring keeps. timeline: written at the job's end. metrics: host and first port for
    Prometheus. flight_dir: None: in the user's cache. run_dir: of the `pycoll run` that has started the rank.
    breakdown: it wants to know where the time went. interface, ports: as the transports have them.
    metrics_key: whose guard protects the metrics, unless they are public. monitors: the process gets an observer."""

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
