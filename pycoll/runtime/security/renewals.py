"""Spreads renewed certificates among the ranks by gossip.

Otherwise, revoking a rank's old certificate would get it expelled by ranks that have not seen the new one.
"""

import json
from collections import defaultdict
from contextlib import suppress
from typing import Any, NamedTuple

from .certificates import subject_in


class _Renewal(NamedTuple):
    version: int  # It grows with each renewal of the rank.
    certificate: bytes
    learned: int  # The number of renewals that this rank knew of before.


class Renewals:
    """Exchanges renewed certificates over one link. announced: the certificate that the other ranks have pinned for
    this one."""

    def __init__(self, announced: bytes) -> None:
        self._announced, self._count = announced, 0
        self._latest: dict[int, _Renewal] = {}  # by rank
        self._sent: dict[int, int] = {}  # by neighbour: the count at the last message to it

    def exchange(self, link: Any, own: bytes) -> None:
        """Pins the renewed certificates that neighbours have sent, and sends each neighbour those that it lacks.

        own: this rank's current certificate.
        """
        if own != self._announced:
            self._announced = own
            self._add(link.rank, self._count, own)
        for _, message in link.take_messages(0):
            with suppress(ValueError, TypeError, LookupError):  # A malformed message must not delay an expulsion.
                self._merge(link, message)
        for neighbour in link.neighbours() if self._latest else ():
            if (sent := self._sent.get(neighbour, 0)) < self._count:
                self._sent[neighbour] = self._count
                link.send_message(neighbour, self._encode_since(sent))

    def _add(self, rank: int, version: int, certificate: bytes) -> None:
        self._latest[rank] = _Renewal(version, certificate, self._count)
        self._count += 1

    def _merge(self, link: Any, message: bytes) -> None:
        known = link.certificates()
        for text, holders in json.loads(message):
            certificate = bytes.fromhex(text)
            for rank, version in holders:
                if known[rank] and (rank not in self._latest or self._latest[rank].version < version):
                    link.pin({rank: (certificate, subject_in(certificate))})
                    self._add(rank, version, certificate)

    def _encode_since(self, count: int) -> bytes:
        """Encodes the renewals after the first `count`. A party's ranks usually share a certificate, which is sent
        once."""
        holders = defaultdict(list)
        for rank, renewal in self._latest.items():
            if renewal.learned >= count:
                holders[renewal.certificate.hex()].append((rank, renewal.version))
        return json.dumps(list(holders.items())).encode()
