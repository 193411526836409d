"""Lets every rank of a secure link check and pin the certificates of all others, without connecting to them.

A rank announces its certificate. Its neighbours verify it by TLS at once, and other ranks when they first connect.
"""

import time
from collections.abc import Sequence
from typing import Any

from ...errors import Timeout, TransportError
from ..security.certificates import identity_in, subject_in
from ..security.guard import Guard
from .rendezvous import MAX_DIRECT, Rendezvous

_POLL_INTERVAL = 0.1  # seconds after which a wait lets signal handlers run


def pin_announced(link: Any, guard: Guard, rendezvous: Rendezvous, ranks: Sequence[int], gathered: list[bytes]) -> None:
    """Checks the certificates that the ranks have announced, and pins each to its rank in the TCP link.

    Collective, and a barrier. Raises TransportError on all ranks if one does not accept another's certificate.

    ranks: each rendezvous rank's number in the link.
    gathered: the certificate that each rendezvous rank has announced, in DER.
    """
    try:
        announced = {rank: (each, subject_in(each)) for rank, each in zip(ranks, gathered, strict=True)}
    except ValueError as error:
        return _raise_if_any_refuses(rendezvous, f"a malformed certificate: {error}")
    link.pin(announced)
    refusal = _first_denial(guard, rendezvous, gathered)
    # Until a link has pins, a caller can claim any rank. Only a link that is in use knows former members.
    for rank, presented in enumerate([] if guard.has_link(link) else link.certificates()):
        if presented and (rank not in announced or subject_in(presented) != announced[rank][1]):
            refusal = refusal or f"{identity_in(presented)}, which has connected as another party's rank"
    return _raise_if_any_refuses(rendezvous, refusal)


def pin_relayed(link: Any, guard: Guard, rendezvous: Rendezvous, own: bytes, timeout: float) -> None:
    """Exchanges the ranks' certificates over a new link's own connections, and checks and pins them.

    It is used instead of pin_announced() if outsiders can alter the rendezvous. own: this rank's certificate, in DER.
    """
    link.pin({})
    presented = link.certificates()
    refusal = _first_denial(guard, rendezvous, presented)
    if missing := [rank for rank in link.neighbours() if not presented[rank]]:
        refusal = refusal or f"rank {rendezvous.world_rank(missing[0])}, which has shown no certificate"
    _raise_if_any_refuses(rendezvous, refusal)
    if link.size > MAX_DIRECT:
        pin_announced(
            link, guard, rendezvous, range(link.size), _allgather_certificates(link, rendezvous, own, timeout)
        )


def _allgather_certificates(link: Any, rendezvous: Rendezvous, own: bytes, timeout: float) -> list[bytes]:
    """Gathers all certificates by Bruck's algorithm, which pairs only ranks that the TCP link has connected already.

    Before each round, collected[i] holds the certificate of rank (link.rank - i) % size.
    """
    rank, size, deadline = link.rank, link.size, time.monotonic() + timeout
    collected = [own.hex().encode()]
    arrived: dict[int, bytes] = {}
    for distance in (1 << power for power in range((size - 1).bit_length())):
        link.send_message((rank + distance) % size, b" ".join(collected[: size - distance]))
        while (source := (rank - distance) % size) not in arrived:
            if time.monotonic() > deadline:
                raise Timeout(
                    f"init: rank {rendezvous.world_rank(rank)} got no certificates from rank "
                    f"{rendezvous.world_rank(source)} within {timeout:g} s"
                )
            arrived.update(link.take_messages(_POLL_INTERVAL))
        collected += arrived.pop(source).split()
    return [bytes.fromhex(collected[(rank - other) % size].decode()) for other in range(size)]


def _first_denial(guard: Guard, rendezvous: Rendezvous, certificates: list[bytes]) -> str:
    for rank, certificate in enumerate(certificates):
        if certificate and rank != rendezvous.rank and (denial := guard.denial(identity_in(certificate), ["join"])):
            return f"rank {rendezvous.world_rank(rank)}: {denial.sentence}"
    return ""


def _raise_if_any_refuses(rendezvous: Rendezvous, own_refusal: str) -> None:
    for rank, refused in enumerate(rendezvous.allgather(own_refusal.encode())):
        if refused or (own_refusal and rank == rendezvous.rank):
            raise TransportError(f"init: rank {rendezvous.world_rank(rank)} refuses {refused.decode() or own_refusal}")
