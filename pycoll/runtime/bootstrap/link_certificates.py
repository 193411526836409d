"""How every rank of a secure link checks and pins the certificates of all others, without connecting to them.

A rank announces its certificate. Its neighbours verify it by TLS at once, and other ranks when they first connect.
"""

import time
from collections.abc import Sequence
from typing import Any

from ...errors import Timeout, TransportError
from ..security.certificates import identity_in, subject_in
from ..security.guard import Guard
from .rendezvous import FEW, Rendezvous

_POLL = 0.1  # seconds after which a wait lets signal handlers run


def pin_announced(link: Any, guard: Guard, rendezvous: Rendezvous, ranks: Sequence[int], gathered: list[bytes]) -> None:
    """Collective, and a barrier. Raises TransportError on all ranks if one does not accept another's certificate.

    ranks, gathered: of each rank of the rendezvous, its rank in the link and the certificate that it has announced.
    """
    try:
        announced = {rank: (each, subject_in(each)) for rank, each in zip(ranks, gathered, strict=True)}
    except ValueError as error:
        return _want_no_refusal(rendezvous, f"a malformed certificate: {error}")
    link.pin(announced)
    refusal = _denial(guard, rendezvous, gathered)
    # Until a link has pins, a caller can claim any rank. Only a link that is in use knows former members.
    for rank, shown in enumerate([] if guard.has_link(link) else link.certificates()):
        if shown and (rank not in announced or subject_in(shown) != announced[rank][1]):
            refusal = refusal or f"{identity_in(shown)}, which has connected as another party's rank"
    return _want_no_refusal(rendezvous, refusal)


def pin_relayed(link: Any, guard: Guard, rendezvous: Rendezvous, own: bytes, timeout: float) -> None:
    """As pin_announced(), over the connections of a new link, for a rendezvous that others can read and change."""
    link.pin({})
    shown = link.certificates()
    refusal = _denial(guard, rendezvous, shown)
    if missing := [rank for rank in link.neighbours() if not shown[rank]]:
        refusal = refusal or f"rank {rendezvous.world_rank(missing[0])}, which has shown no certificate"
    _want_no_refusal(rendezvous, refusal)
    if link.size > FEW:
        pin_announced(link, guard, rendezvous, range(link.size), _allgather(link, rendezvous, own, timeout))


def _allgather(link: Any, rendezvous: Rendezvous, own: bytes, timeout: float) -> list[bytes]:
    """Bruck's algorithm, whose partners are neighbours. Before each round, have[i] is of the rank i below this one."""
    rank, size, deadline = link.rank, link.size, time.monotonic() + timeout
    have = [own.hex().encode()]
    arrived: dict[int, bytes] = {}
    for distance in (1 << power for power in range((size - 1).bit_length())):
        link.send_message((rank + distance) % size, b" ".join(have[: size - distance]))
        while (source := (rank - distance) % size) not in arrived:
            if time.monotonic() > deadline:
                raise Timeout(
                    f"init: rank {rendezvous.world_rank(rank)} got no certificates from rank "
                    f"{rendezvous.world_rank(source)} within {timeout:g} s"
                )
            arrived.update(link.take_messages(_POLL))
        have += arrived.pop(source).split()
    return [bytes.fromhex(have[(rank - other) % size].decode()) for other in range(size)]


def _denial(guard: Guard, rendezvous: Rendezvous, certificates: list[bytes]) -> str:
    for rank, certificate in enumerate(certificates):
        if certificate and rank != rendezvous.rank and (denial := guard.denial(identity_in(certificate), ["join"])):
            return f"rank {rendezvous.world_rank(rank)}: {denial.sentence}"
    return ""


def _want_no_refusal(rendezvous: Rendezvous, mine: str) -> None:
    for rank, refused in enumerate(rendezvous.allgather(mine.encode())):
        if refused or (mine and rank == rendezvous.rank):
            raise TransportError(f"init: rank {rendezvous.world_rank(rank)} refuses {refused.decode() or mine}")
