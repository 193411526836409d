"""The redirect that a running job sends to ranks that connect to its rendezvous address."""

import hashlib
import json
import sys
from dataclasses import dataclass

from ...errors import TransportError

_REDIRECT_MARK = b">"


def program() -> str:
    """Returns a hash of the command line, which a restarted rank keeps and which most likely differs between jobs."""
    return hashlib.sha256(repr(sys.argv).encode()).hexdigest()[:16]


@dataclass(frozen=True)
class Directions:
    """A running job's reply to a rank that connects to its rendezvous address: where to join, and which ranks it lacks.

    addresses: the addresses at which the job's members accept requests to join.
    vacancies: for each missing rank, the hash of its command line from program(), or "" if that is unknown.
    """

    addresses: list[str]
    vacancies: dict[int, str]

    def pack(self) -> bytes:
        return _REDIRECT_MARK + json.dumps([self.addresses, list(self.vacancies.items())]).encode()

    @staticmethod
    def unpack(message: bytes) -> Directions | None:
        """Returns the redirect in a message, or None if the message is something else."""
        if not message.startswith(_REDIRECT_MARK):
            return None
        addresses, vacancies = json.loads(message.removeprefix(_REDIRECT_MARK))
        return Directions(addresses, dict(vacancies))

    def are_for(self, rank: int) -> bool:
        """Whether the running job lacks `rank`, and that rank's command line equals this process's or is unknown."""
        return self.vacancies.get(rank) in ("", program())


class UnderWay(TransportError):
    """Raised when the rendezvous address belongs to a job that is already running."""

    def __init__(self, directions: Directions, rank: int) -> None:
        self.directions = directions
        super().__init__(
            f"init: rank {rank} found a running job at the rendezvous address that has no vacancy for this rank and "
            f"command line; use another port, or join that job with PYCOLL_JOIN={directions.addresses[0]}"
        )
