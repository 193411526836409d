"""The revocation lists of several CAs. OpenSSL applies them to handshakes, and the guard to open connections."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any

from cryptography import x509

from .authority import number_of
from .certificates import Identity, extension, identity_of


class Revocations:
    """lists: the latest for each CA and scope. known: the CAs' certificates, whose revocation covers all below them."""

    def __init__(self, lists: Iterable[Any], known: Sequence[Any]) -> None:
        self._latest = {_scope(each): each for each in sorted(lists, key=number_of)}
        self.lists = tuple(self._latest.values())
        self._serials: dict[Any, set[int]] = defaultdict(set)  # by issuer, since two CAs may use the same numbers
        for each in self.lists:
            self._serials[each.issuer].update(entry.serial_number for entry in each)
        self._revoked_issuers: set[Any] = set()
        while any(self._serials.values()):
            valid = {each.subject for each in known if not self.covers(identity_of(each))}
            if (revoked := {each.subject for each in known} - valid) == self._revoked_issuers:
                break
            self._revoked_issuers = revoked

    def covers(self, who: Identity) -> bool:
        return who.serial in self._serials.get(who.issuer, ()) or who.issuer in self._revoked_issuers

    def is_new(self, offered: Any) -> bool:
        former = self._latest.get(_scope(offered))
        return former is None or number_of(offered) > number_of(former)


def is_foreign(revocations: Any, known: Sequence[Any]) -> bool:
    """An unknown issuer may be a peer's intermediate CA. OpenSSL checks that signature when the peer connects."""
    if issuers := [each for each in known if each.subject == revocations.issuer]:
        return not any(revocations.is_signature_valid(each.public_key()) for each in issuers)
    constraints = (extension(each, x509.BasicConstraints) for each in known)
    return all(each and each.path_length == 0 for each in constraints)


def _scope(revocations: Any) -> tuple[Any, ...]:
    """A list replaces only those that have the same."""
    key, part, delta = (
        extension(revocations, kind)
        for kind in (x509.AuthorityKeyIdentifier, x509.IssuingDistributionPoint, x509.DeltaCRLIndicator)
    )
    return revocations.issuer, key and key.key_identifier, part and part.public_bytes(), bool(delta)
