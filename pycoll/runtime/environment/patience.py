"""How long a rank may be unresponsive. docs/failure-detection.md lists and explains the defaults."""

from typing import NamedTuple

from .settings import Settings

_SUSPICION = {"tcp": 0.25, "mpi": 4.0}  # seconds after which silence is reported
_LEAST, _MOST = 60.0, 1800.0  # seconds that a job which ends at a loss waits, whatever its timeout is
_CONTINUING = 2.5  # seconds that a majority waits before it goes on


class Limits(NamedTuple):
    """Of a link: seconds until a rank's silence is reported, and until the rank is lost."""

    suspicion: float
    patience: float


class Patience(NamedTuple):
    """Of a group whose survivors go on: seconds that a rank may be stopped on this node, or silent on another.

    needs_quorum: ranks that are too few to go on wait for the others until their timeout.
    """

    stopped: float
    silent: float
    needs_quorum: bool


def limits_of(settings: Settings, transport: str) -> Limits:
    if (given := _given(settings, transport)) is not None:
        return Limits(given, given)
    return Limits(_SUSPICION[transport], min(max(settings.timeout, settings.later_timeout, _LEAST), _MOST))


def patience_of(settings: Settings, transport: str) -> Patience:
    given = _given(settings, transport)
    silent = max(_CONTINUING, _SUSPICION.get(transport, 0)) if given is None else given
    return Patience(settings.heartbeat or _CONTINUING, silent, given is None)


def _given(settings: Settings, transport: str) -> float | None:
    """What the user has set. MPI's questions are too rare for a short time."""
    if settings.heartbeat and transport == "mpi":
        return max(settings.heartbeat, _SUSPICION["mpi"])
    return settings.heartbeat
