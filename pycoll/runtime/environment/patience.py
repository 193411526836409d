"""The timeouts for unresponsive ranks. docs/reference/failures.md lists and explains the defaults."""

from typing import NamedTuple

from .settings import Settings

_SUSPICION_SECONDS = {"tcp": 0.25, "mpi": 4.0}  # seconds after which silence is reported
# A job that ends at a loss waits for its timeout, clamped to these seconds.
_SHORTEST_TIMEOUT, _LONGEST_TIMEOUT = 60.0, 1800.0
_SURVIVOR_TIMEOUT = 2.5  # seconds that a majority waits before it continues without a rank


class Limits(NamedTuple):
    """The failure-detection timeouts of a TCP or MPI link.

    suspicion: seconds until a rank's silence is reported. patience: seconds until a silent rank counts as lost.
    """

    suspicion: float
    patience: float


class Patience(NamedTuple):
    """The failure-detection timeouts of a group that continues after losing ranks.

    stopped: seconds until a stopped process on this node counts as lost.
    silent: seconds until a remote rank that sends no heartbeats counts as lost.
    needs_quorum: after a network partition, a side without a quorum waits for the other ranks until its operation times
        out.
    """

    stopped: float
    silent: float
    needs_quorum: bool


def limits_of(settings: Settings, transport: str) -> Limits:
    if (given := _user_timeout(settings, transport)) is not None:
        return Limits(given, given)
    return Limits(
        _SUSPICION_SECONDS[transport],
        min(max(settings.timeout, settings.later_timeout, _SHORTEST_TIMEOUT), _LONGEST_TIMEOUT),
    )


def patience_of(settings: Settings, transport: str) -> Patience:
    given = _user_timeout(settings, transport)
    silent = max(_SURVIVOR_TIMEOUT, _SUSPICION_SECONDS.get(transport, 0)) if given is None else given
    return Patience(settings.heartbeat or _SURVIVOR_TIMEOUT, silent, given is None)


def _user_timeout(settings: Settings, transport: str) -> float | None:
    """Returns the heartbeat timeout that the user has set, or None.

    Over MPI it is raised to a minimum, because liveness is checked too rarely there for a short timeout.
    """
    if settings.heartbeat and transport == "mpi":
        return max(settings.heartbeat, _SUSPICION_SECONDS["mpi"])
    return settings.heartbeat
