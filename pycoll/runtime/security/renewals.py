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
    """Exchanges renewed certificates with the other ranks of one TCP link.

    announced: the certificate that the other ranks have pinned for this rank.
    """

    def __init__(self, announced: bytes) -> None:
        self._announced_certificate, self._count = announced, 0
        self._latest_renewals: dict[int, _Renewal] = {}  # by rank
        self._count_at_last_send: dict[int, int] = {}  # by neighbour: the count at the last message to it

    def exchange(self, link: Any, own: bytes) -> None:
        """Pins the renewed certificates that neighbours have sent, and sends each neighbour those that it lacks.

        own: this rank's current certificate.
        """
        if own != self._announced_certificate:
            self._announced_certificate = own
            self._add(link.rank, self._count, own)
        for _, message in link.take_messages(0):
            with suppress(ValueError, TypeError, LookupError):  # A malformed message must not delay an expulsion.
                self._merge(link, message)
        for neighbour in link.neighbours() if self._latest_renewals else ():
            if (sent := self._count_at_last_send.get(neighbour, 0)) < self._count:
                self._count_at_last_send[neighbour] = self._count
                link.send_message(neighbour, self._encode_since(sent))

    def _add(self, rank: int, version: int, certificate: bytes) -> None:
        self._latest_renewals[rank] = _Renewal(version, certificate, self._count)
        self._count += 1

    def _merge(self, link: Any, message: bytes) -> None:
        known = link.certificates()
        for text, holders in json.loads(message):
            certificate = bytes.fromhex(text)
            for rank, version in holders:
                if known[rank] and (rank not in self._latest_renewals or self._latest_renewals[rank].version < version):
                    link.pin({rank: (certificate, subject_in(certificate))})
                    self._add(rank, version, certificate)

    def _encode_since(self, count: int) -> bytes:
        """Encodes, as a message, the renewals that this rank has learned after its first `count`.

        A party's ranks usually share a certificate, which is sent only once.
        """
        holders = defaultdict(list)
        for rank, renewal in self._latest_renewals.items():
            if renewal.learned >= count:
                holders[renewal.certificate.hex()].append((rank, renewal.version))
        return json.dumps(list(holders.items())).encode()
