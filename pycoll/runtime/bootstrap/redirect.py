"""The redirect that a running job sends to ranks that connect to its rendezvous address."""

import hashlib
import json
import sys
from dataclasses import dataclass

from ...errors import TransportError

_MARK = b">"


def program() -> str:
    """Returns a hash of the command line, which a restarted rank keeps and which most likely differs between jobs."""
    return hashlib.sha256(repr(sys.argv).encode()).hexdigest()[:16]


@dataclass(frozen=True)
class Directions:
    """A redirect to a running job.

    addresses: of the members' join servers. vacancies: the program() of each missing rank, or "" if it is unknown.
    """

    addresses: list[str]
    vacancies: dict[int, str]

    def pack(self) -> bytes:
        return _MARK + json.dumps([self.addresses, list(self.vacancies.items())]).encode()

    @staticmethod
    def unpack(message: bytes) -> Directions | None:
        """Returns the redirect in a message, or None if the message is something else."""
        if not message.startswith(_MARK):
            return None
        addresses, vacancies = json.loads(message.removeprefix(_MARK))
        return Directions(addresses, dict(vacancies))

    def are_for(self, rank: int) -> bool:
        """Whether the running job is missing `rank`, whose command line was this process's or is unknown."""
        return self.vacancies.get(rank) in ("", program())


class UnderWay(TransportError):
    """Raised when the rendezvous address belongs to a job that is already running."""

    def __init__(self, directions: Directions, rank: int) -> None:
        self.directions = directions
        super().__init__(
            f"init: rank {rank} found a running job at the rendezvous address that has no vacancy for this rank and "
            f"command line; use another port, or join that job with PYCOLL_JOIN={directions.addresses[0]}"
        )
