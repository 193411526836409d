"""The revocation lists of several CAs. OpenSSL applies them to handshakes, and the guard to open connections.

The guard cannot ask OpenSSL, since it has a peer's certificate without its chain. So it follows OpenSSL's rules: a list
belongs to the key that has signed it, and the latest date wins. Where OpenSSL picks one of several lists by their order
or by the clock, all of them count here, so that a revocation is never lost.

    equal dates                    the higher CRL number wins; without numbers, both lists count
    expired, or dated in future    it counts, but does not replace a list that is valid now
    a delta list                   it adds to the full list, and removeFromCRL lifts an entry
    a CA with two keys             each key's list covers its certificates, and the other's while that has no list
    an unknown CA, or indirect     it causes a warning, and covers only its signer's certificates

A file with a wrong signature, an unknown critical extension, or only lists of unrelated CAs is refused. In a running
process it then counts as unreadable.
"""

import hashlib
from collections.abc import Iterable, Sequence
from datetime import datetime
from functools import cached_property
from typing import Any

from cryptography import x509

from .certificates import AUTHORITY, Identity, extension, moment, now
from .signers import Signer, as_signer, comparable, named_like, signer_of


class RevocationList:
    """A certificate revocation list with its signer.

    signed: the list as `cryptography` has parsed it.
    known: the certificates of the CAs that may have signed it.
    """

    def __init__(self, signed: Any, known: Sequence[Any]) -> None:
        self.signed, self.signer, self.date = signed, signer_of(signed, known), signed.last_update_utc
        number, delta = (extension(signed, kind) for kind in (x509.CRLNumber, x509.DeltaCRLIndicator))
        self.number: int | None = number and number.crl_number
        self.base: int | None = delta and delta.crl_number  # of a delta list
        self.scope = extension(signed, x509.IssuingDistributionPoint)
        ids = [extension(each, x509.SubjectKeyIdentifier) for each in named_like(self.signer.name, known)]
        #: OpenSSL would take it for a known CA's list, find its signature wrong, and refuse that CA's certificates.
        self.is_forged = not self.signer.key and any(
            not (each and self.signer.key_id) or each.digest == self.signer.key_id for each in ids
        )

    def __str__(self) -> str:
        number = "" if self.number is None else f" {self.number}"
        return f"list{number} of {moment(self.date)} from {self.signed.issuer.rfc4514_string()!r}"

    @cached_property
    def serials(self) -> frozenset[int]:
        return frozenset(entry.serial_number for entry in self.signed)

    def lifts(self, serial: int) -> bool:
        """Whether the list's entry for `serial`, which must exist, undoes a revocation (removeFromCRL)."""
        return is_removal(next(entry for entry in self.signed if entry.serial_number == serial))

    def is_later(self, other: RevocationList) -> bool:
        """Whether this list is newer than `other`. Dates are whole seconds, so CRL numbers break ties."""
        if self.date == other.date and self.number is not None and other.number is not None:
            return self.number > other.number
        return self.date > other.date

    def replaces(self, other: RevocationList, at: datetime) -> bool:
        if other.is_forged:  # It may be from a former key of the CA. OpenSSL ignores it beside a later list.
            is_same_ca = bool(self.signer.key) and self.signer.name == other.signer.name
        else:
            is_same_ca = self.signer == other.signer
        if not (is_same_ca and self.scope == other.scope and self.base in (None, other.base) and self.is_later(other)):
            return False
        # OpenSSL prefers a list that is valid now to a later one that is not.
        return self.date == other.date or (self.date <= at and (other._has_expired(at) or not self._has_expired(at)))

    def _has_expired(self, at: datetime) -> bool:
        return (end := self.signed.next_update_utc) is not None and end < at


class Revocations:
    """A set of revocation lists, which tells whether a certificate is revoked.

    known: the certificates of the CAs. Revoking a CA revokes all certificates below it.

    Attributes:
        kept: the RevocationLists in effect, the latest first.
        lists: the same lists, as `cryptography` objects.
        replaced: maps each superseded list to a list that supersedes it.
    """

    def __init__(self, lists: Iterable[Any], known: Sequence[Any]) -> None:
        self._known_authorities, self._created_at = known, now()
        parsed = [RevocationList(each, known) for each in {each.signature: each for each in lists}.values()]
        parsed.sort(key=lambda each: (each.date, each.number or 0, each.signed.signature), reverse=True)
        self.replaced = {old: new for new in reversed(parsed) for old in parsed if new.replaces(old, self._created_at)}
        self.kept = [each for each in parsed if each not in self.replaced]
        self.lists = tuple(each.signed for each in self.kept)
        self._is_revoked_cache: dict[Identity, bool] = {}

    @property
    def digest(self) -> str:
        """A hash of the lists, which is equal in processes that have the same ones."""
        return hashlib.sha256(b"".join(each.signature for each in self.lists)).hexdigest()[:16]

    @property
    def is_outdated(self) -> bool:
        """Whether a list that was dated in the future has become valid, so that it may now replace others."""
        return any(self._created_at < each.date <= now() for each in self.kept)

    def covers(self, identity: Identity) -> bool:
        if identity not in self._is_revoked_cache:
            self._is_revoked_cache[identity] = bool(self.kept) and (
                self.names(identity)
                or signer_of(identity.certificate, self._known_authorities) in self._revoked_signers
            )
        return self._is_revoked_cache[identity]

    def names(self, identity: Identity) -> bool:
        """Whether the certificate itself is revoked, and not only a CA above it."""
        return self._is_listed(identity.serial, signer_of(identity.certificate, self._known_authorities))

    def _is_listed(self, serial: int, signer: Signer) -> bool:
        # A CA that has changed its key may revoke the old key's certificates in the new key's list only.
        named = [each for each in self.kept if each.signer.name == signer.name]
        own = [each for each in named if each.signer.may_be(signer)] or named
        lifts = {each: each.lifts(serial) for each in own if serial in each.serials}
        deltas = [each for each in lifts if lifts[each] and each.base is not None and each.date <= self._created_at]
        return any(not (lifts[each] or any(delta.is_later(each) for delta in deltas)) for each in lifts)

    @cached_property
    def _revoked_signers(self) -> set[Signer]:
        """The known CAs that are revoked. A CA with several certificates for one key is revoked once they all are."""
        above = {each: signer_of(each, self._known_authorities) for each in self._known_authorities}
        listed = {each for each, signer in above.items() if self._is_listed(each.serial_number, signer)}
        revoked: set[Signer] = set()
        while listed:
            valid = {as_signer(each) for each, signer in above.items() if each not in listed and signer not in revoked}
            if (found := set(map(as_signer, above)) - valid) == revoked:
                break
            revoked = found
        return revoked

    def may_revoke_issuer(self, issuer: Any, since: Revocations) -> bool:
        """Whether the CA named `issuer` may have been revoked by a list that is newer than those in `since`.

        For a CA whose certificate this process lacks, only a new TLS handshake can tell for sure.
        """
        if self is since or named_like(name := comparable(issuer), self._known_authorities):
            return False
        return any(since.lacks(each) for each in self.kept if each.signer.name != name)

    def is_foreign(self, given: RevocationList) -> bool:
        """Whether a revocation list is from an unrelated CA.

        An unknown issuer does not count as unrelated if it may be a known CA's parent, or a peer's intermediate CA.
        """
        if given.signer.key or named_like(given.signer.name, self._known_authorities):
            return not given.signer.key
        if any(comparable(each.issuer) == given.signer.name for each in self._known_authorities):
            return False
        constraints = (extension(each, x509.BasicConstraints) for each in self._known_authorities)
        return all(each and each.path_length == 0 for each in constraints)

    def caveat(self, given: RevocationList) -> str:
        """Returns why a list may not have its intended effect, as a phrase such as "is indirect; ...", or ""."""
        if later := self.replaced.get(given):
            return f"is ignored, because the {later} is later"
        if given.scope and given.scope.indirect_crl:
            return "is indirect; its entries for other CAs' certificates are ignored"
        if not given.signer.key:
            return f"is signed by a CA that is not in {AUTHORITY}; it applies only to certificates from that CA"
        return ""

    def lacks(self, given: RevocationList) -> bool:
        """Whether `given` has a serial number that is in none of the same signer's lists in effect."""
        return bool(given.serials.difference(*(each.serials for each in self.kept if each.signer == given.signer)))


def is_removal(entry: Any) -> bool:
    reason = extension(entry, x509.CRLReason)
    return reason is not None and reason.reason == x509.ReasonFlags.remove_from_crl
