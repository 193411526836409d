"""Applies and forwards certificate revocation lists that arrive while a process runs, or logs why it cannot."""

import logging
import threading
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from cryptography import x509

from ...base.logger import log
from . import der
from .certificates import AUTHORITY, CERTIFICATE, Identity
from .chains import ders_of
from .credentials import Credentials
from .revocations import Revocations
from .signers import comparable, named_like


class _Offer(NamedTuple):
    lists: list[Any]
    is_relayed: bool


class RevocationUpdates:
    """A queue of new revocation lists that are yet to take effect. Any thread may call offer() and note_peer().

    is_spread: False if other ranks may lack the lists that are in effect here.
    """

    def __init__(self) -> None:
        self.is_spread = True
        self._offers: deque[_Offer] = deque()  # One stays here until it is in effect, so that a newcomer inherits it.
        self._apply_lock = threading.Lock()
        #: For each CA of a peer: the lists under which it was last checked, or None if it is known or was warned of.
        self._issuers: dict[Any, Revocations | None] = {}

    def offer(self, encoded: bytes, credentials: Credentials, *, is_relayed: bool) -> str:
        """Queues revocation lists, and returns why any are refused, or "".

        They are checked together, since one list may undo a revocation in another.
        """
        try:
            lists = [x509.load_der_x509_crl(each) for each in der.split(encoded)]
        except (ValueError, x509.InvalidVersion) as error:
            return f"it is damaged: {error}"
        present = {each.signature for each in (*self.waiting(), *credentials.revocations.lists)}
        if not (lists := [each for each in lists if each.signature not in present]):
            return ""
        if refusal := credentials.refusal_of(lists):  # One CA's bad list must not hold up another's revocations.
            lists = [each for each in lists if not credentials.refusal_of([each])]
        if lists:
            self._offers.append(_Offer(lists, is_relayed))
        return refusal

    def waiting(self) -> list[Any]:
        return [each for offer in self._offers.copy() for each in offer.lists]

    def apply(
        self, credentials: Credentials, spread: Callable[[bytes], object], take: Callable[[Sequence[Any]], object]
    ) -> None:
        """Puts the queued revocation lists into effect.

        spread: sends lists, in DER, to other ranks. It is called first, while revoked ranks can still be reached.
        take: installs the new lists in this process.
        """
        with self._apply_lock:
            offers, former = self._offers.copy(), credentials.revocations
            try:
                new = _select_new_lists(offers, credentials) if offers or former.is_outdated else []
                unspread, self.is_spread = new if self.is_spread else [*former.lists, *new], True
                try:
                    if unspread:
                        spread(b"".join(ders_of(unspread)))
                finally:
                    if new or former.is_outdated:
                        take(new)
            finally:
                for _ in offers:
                    self._offers.popleft()

    def note_peer(self, identity: Identity, credentials: Credentials) -> None:
        if identity.certificate and (issuer := identity.certificate.issuer) not in self._issuers:
            is_known = named_like(comparable(issuer), credentials.known)
            self._issuers[issuer] = None if is_known else credentials.revocations

    def warn_of_unknown_issuers(self, revocations: Revocations) -> None:
        """Warns if a peer's intermediate CA, whose certificate this process lacks, may have been revoked.

        Only a TLS handshake sees that CA's certificate, and it checks only one revocation list of the parent CA.
        """
        for issuer, checked in self._issuers.copy().items():
            if checked is None:
                continue
            others = [each.signer for each in revocations.kept if each.signer.name != comparable(issuer)]
            if len(set(others)) < len(others) or revocations.may_revoke_issuer(issuer, checked):
                self._issuers[issuer] = None
                log.warning(
                    "secure: the CA %r is in neither %s nor %s, so only handshakes check whether it is revoked, and "
                    "against one list; if it is revoked, evict or deny its parties too",
                    *(issuer.rfc4514_string(), AUTHORITY, CERTIFICATE),
                )
            else:
                self._issuers[issuer] = revocations


def _select_new_lists(offers: Sequence[_Offer], credentials: Credentials) -> list[Any]:
    """Returns the offered revocation lists that are to take effect, and logs any that are ignored or limited."""
    merged = credentials.with_lists([each for offer in offers for each in offer.lists]).revocations
    former = {each.signature for each in credentials.revocations.lists}
    offered = {each.signature for offer in offers for each in offer.lists} - former
    own = {each.signature for offer in offers if not offer.is_relayed for each in offer.lists}
    for each in (*merged.kept, *merged.replaced):
        if each.signed.signature in offered and (caveat := merged.caveat(each)):
            # It is usual that another rank's folder is behind.
            is_usual = each.signed.signature not in own and not merged.lacks(each)
            log.log(logging.INFO if is_usual else logging.WARNING, "secure: the revocation %s %s", each, caveat)
    return [each for each in merged.lists if each.signature in offered]
