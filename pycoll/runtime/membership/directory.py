"""A member's table of the other members' join addresses and initial ranks, which lets lost ranks rejoin the job."""

import json
import socket
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ...base.uncaught import uncaught_exception
from ..bootstrap.redirect import Directions, program
from ..environment.job import Job
from ..environment.ports import PortSettings
from ..security.key import Key
from . import former_members
from .prober import own_host
from .redirect_server import RedirectServer

_MOST_ADDRESSES = 32  # addresses in a redirect


class _Entry(NamedTuple):
    address: str
    rank: int | None  # the rank that it was started as; None if it has no rendezvous address
    program: str
    rendezvous: tuple[str, int, int] | None  # host, port, and the number of first ranks
    host: str = ""  # own_host()
    hostname: str = ""
    routes: Sequence[str] = ()  # all numeric addresses of its join server


def _host_of(address: str) -> str:
    return address.rpartition(":")[0]


class Directory:
    """One member's table of all members' join addresses and initial ranks.

    address: the address of this member's join server.
    job: the rank and rendezvous address with which this member was started, if the job used rank 0's TCP rendezvous.
    routes: all numeric addresses of this member's join server.
    """

    def __init__(
        self, address: str, job: Job | None, key: Key, ports: PortSettings | None = None, routes: Sequence[str] = ()
    ) -> None:
        self.host = own_host()
        rank, rendezvous = (job.rank, (job.host, job.port, job.size)) if job else (None, None)
        self._own_entry = _Entry(address, rank, program(), rendezvous, self.host, socket.gethostname(), routes)
        self._job, self._key, self._ports = job, key, ports
        self._saved_addresses: list[str] = []
        self._entries: dict[int, _Entry] = {}  # by member number; replaced, never changed
        self._program_by_initial_rank: dict[int, str] = {}  # by first rank, also of those that are gone
        self._rank_0_host = ""  # the host at which rank 0 accepts newcomers, or last did
        self._redirect: RedirectServer | None = None

    def card(self) -> bytes:
        """Returns this member's serialized entry, for the other members' learn()."""
        return json.dumps(self._own_entry).encode()

    def learn(self, cards: Mapping[int, bytes]) -> None:
        """Replaces the directory's entries. cards: every member's card(), by member number."""
        parsed = json.loads(b"[%b]" % b",".join(cards.values()))
        self._entries = {member: _Entry(*card) for member, card in zip(cards, parsed, strict=True)}
        for card in self._entries.values():
            if card.rendezvous and not self._own_entry.rendezvous:
                self._own_entry = self._own_entry._replace(rendezvous=card.rendezvous)
            if card.rank is not None:
                self._program_by_initial_rank[card.rank] = card.program
            if card.rank == 0:
                self._rank_0_host = _host_of(card.address)
        self._save_addresses()

    def knows(self, members: Sequence[int]) -> bool:
        """Whether the directory has entries for all these members."""
        return all(member in self._entries for member in members)

    def others(self) -> list[str]:
        """Returns the addresses of the other members' join servers."""
        return [card.address for card in self._entries.values() if card.address != self._own_entry.address]

    def hosts(self) -> dict[str, tuple[str, Sequence[str]]]:
        """Returns, by host id, a description of the host's first member and that member's join addresses.

        Before the first grow(), only this member is known.
        """
        first = {card.host: (member, card) for member, card in reversed(self._entries.items())}
        hosts = {host: (f"rank {n} on host {card.hostname}", card.routes) for host, (n, card) in first.items()}
        return hosts or {self.host: (f"host {self._own_entry.hostname}", self._own_entry.routes)}

    def is_first_on_host(self) -> bool:
        first = next((card for card in self._entries.values() if card.host == self.host), self._own_entry)
        return first.address == self._own_entry.address

    def update(self, members: Sequence[int]) -> None:
        """Removes the entries of all but these members, and starts or stops the redirect server.

        The redirect server runs while one of the job's initial ranks is missing. When that rank restarts, the server
        tells it the members' join addresses.
        """
        if not self.knows(members):
            return
        self._entries = {member: self._entries[member] for member in members}
        self._save_addresses()
        if not (self._own_entry.rendezvous and self._serves_redirects() and self._missing_initial_ranks()):
            self._stop_redirect_server()
        elif self._redirect is None:
            host, port, size = self._own_entry.rendezvous
            job = Job(0 if self._own_entry.rank == 0 else size - 1, size, host, port, "the members")
            self._redirect = RedirectServer(job, self._ports, self._key, self.directions)

    def directions(self) -> Directions:
        return Directions([self._own_entry.address, *self.others()][:_MOST_ADDRESSES], self._missing_initial_ranks())

    def close(self) -> None:
        self._stop_redirect_server()
        if self._job and self._saved_addresses and uncaught_exception() is None:  # A rank that fails may be restarted.
            former_members.forget(self._job)
            self._saved_addresses = []

    def _save_addresses(self) -> None:
        if self._job and (others := self.others()[-_MOST_ADDRESSES:]) != self._saved_addresses:
            former_members.remember(self._job, others)
            self._saved_addresses = others

    def _serves_redirects(self) -> bool:
        """Whether this member should run a RedirectServer while one of the job's initial ranks is missing.

        In a small job all members do. In a large job only rank 0, the first _MOST_ADDRESSES members, and equally many
        on rank 0's host do; members on that host can take over rank 0's port.
        """
        addresses = [card.address for card in self._entries.values()]
        if (
            self._own_entry.rank == 0
            or len(addresses) <= _MOST_ADDRESSES
            or self._own_entry.address in addresses[:_MOST_ADDRESSES]
        ):
            return True
        if _host_of(self._own_entry.address) != self._rank_0_host:
            return False
        return (
            self._own_entry.address
            in [each for each in addresses if _host_of(each) == self._rank_0_host][:_MOST_ADDRESSES]
        )

    def _stop_redirect_server(self) -> None:
        if self._redirect:
            self._redirect.close()
            self._redirect = None

    def _missing_initial_ranks(self) -> dict[int, str]:
        size = self._own_entry.rendezvous[2] if self._own_entry.rendezvous else 0
        present = {card.rank for card in self._entries.values()}
        return {rank: self._program_by_initial_rank.get(rank, "") for rank in range(size) if rank not in present}
