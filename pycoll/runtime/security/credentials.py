"""A process's certificate and key, and the CAs that it trusts."""

import os
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import serialization

from ...base.logger import log
from ...errors import InvalidArgument
from . import certificates
from .authority import Authority, new_key
from .certificates import AUTHORITY, CERTIFICATE, KEY, REVOCATIONS, fingerprint, identity_of
from .chains import Purpose, anchor_of, chain_error, ders_of, issuers_of
from .revocations import Revocations
from .signers import check_signatures

#: The party of all who have the job's secret. `pycoll keys` issues no name with a space.
HOLDER = "holder of the secret"


@dataclass(frozen=True)
class Credentials:
    """A certificate and its key, with the CAs and revocation lists for verifying peers.

    authorities: the trust anchors.
    intermediates: CA certificates that only complete the chain.
    lists: the revocation lists.
    """

    certificate: Any
    key: Any = field(repr=False)
    authorities: Sequence[Any]
    intermediates: Sequence[Any] = ()
    lists: Sequence[Any] = ()

    @staticmethod
    def issued_by(authority: Authority, role: str) -> Credentials:
        """Returns a new key and a certificate for it with `role`, issued by the CA that a job's secret derives."""
        key = new_key()
        return Credentials(authority.issue(key.public_key(), HOLDER, role, None), key, authority.chain)

    @staticmethod
    def read(operation: str, folder: Path) -> Credentials:
        """Reads the credentials in a folder such as PYCOLL_IDENTITY's.

        Raises InvalidArgument, beginning with `operation`, if a file is missing, damaged or does not match the rest.
        """
        certificate, key, intermediates = certificates.read_key_pair(operation, folder / CERTIFICATE, folder / KEY)
        authorities = certificates.read_certificates(operation, folder / AUTHORITY)
        known = [*intermediates, *authorities]
        check_signatures(operation, folder / AUTHORITY, authorities, known)
        check_signatures(operation, folder / CERTIFICATE, [certificate, *intermediates], known)
        lists = read_revocations(operation, folder, known)
        read = Credentials(certificate, key, authorities, intermediates, lists)
        for each in (*read.revocations.kept, *read.revocations.replaced):
            if caveat := read.revocations.caveat(each):
                log.warning("%s: in %s, the %s %s", operation, folder / REVOCATIONS, each, caveat)
        return read

    @staticmethod
    def from_hex(parts: list[list[str]]) -> Credentials:
        chain, trusted, lists, (key,) = (map(bytes.fromhex, part) for part in parts)
        certificate, *intermediates = map(x509.load_der_x509_certificate, chain)
        return Credentials(
            certificate,
            serialization.load_der_private_key(key, None),
            list(map(x509.load_der_x509_certificate, trusted)),
            intermediates,
            list(map(x509.load_der_x509_crl, lists)),
        )

    def hex(self) -> list[list[str]]:
        chain, trusted, lists, key = self.der()
        return [[each.hex() for each in part] for part in (chain, trusted, lists, [key])]

    def der(self) -> tuple[list[bytes], list[bytes], list[bytes], bytes]:
        """Returns the chain, trust anchors, revocation lists and key in DER, for _core.TlsContext.

        Revoked anchors are left out, since OpenSSL stops verifying at an anchor and would still trust them.
        """
        trusted = (each for each in self.authorities if not self.revocations.covers(identity_of(each)))
        key = certificates.key_for(self.certificate, self.key)
        return ders_of(self.chain), ders_of(trusted), ders_of(self.revocations.lists), key

    @property
    def known(self) -> list[Any]:
        """All CA certificates in these credentials, both intermediates and trust anchors."""
        return [*self.intermediates, *self.authorities]

    @cached_property
    def chain(self) -> list[Any]:
        """The certificate chain to present to peers.

        It includes trusted intermediate CAs, for a peer that has only the root.
        """
        issuers = issuers_of(self.certificate, self.known)
        return [
            self.certificate,
            *(each for each in issuers if each.subject != each.issuer or each not in self.authorities),
        ]

    @cached_property
    def authority(self) -> Any:
        """The trust anchor of this certificate, which identifies its CA in logs and messages."""
        return anchor_of(self.chain, self.authorities) or self.authorities[0]

    @cached_property
    def fingerprints(self) -> tuple[list[str], list[str]]:
        """Two lists of key fingerprints: of the CAs in this certificate's chain, and of all CAs in `known`."""
        above, known = (
            sorted({fingerprint(each.public_key()) for each in group})
            for group in ([self.authority, *issuers_of(self.certificate, self.known)], self.known)
        )
        return above, known

    @cached_property
    def revocations(self) -> Revocations:
        return Revocations(self.lists, self.known)

    def with_lists(self, lists: Sequence[Any]) -> Credentials:
        return replace(self, lists=[*self.revocations.lists, *lists])

    def refusal_of(self, lists: Sequence[Any]) -> str:
        """Returns why new revocation lists must be refused, or "" if they are acceptable.

        They are refused if they would make OpenSSL reject valid certificates.
        """
        revocations = self.with_lists(lists).revocations
        if forged := [each for each in revocations.kept if each.is_forged]:
            return f"the {forged[0]} is damaged or from a different CA"
        if revocations.covers(identity_of(self.certificate)):
            return ""
        try:
            error = chain_error(self.chain, self.authorities, revocations.lists)
        except InvalidArgument as refusal:
            return str(refusal)
        is_new = error and error != chain_error(self.chain, self.authorities, self.revocations.lists)
        return f"with it, the certificate of {identity_of(self.certificate)} {error}" if is_new else ""

    def flaw(self, purpose: Purpose | None = None) -> str:
        """Returns why peers would reject the certificate, as a phrase such as "is revoked", or "".

        purpose: the TLS role to check; None accepts a certificate that is valid as either client or server.
        """
        if purpose is None:
            return self.flaw("ssl_server") and self.flaw("ssl_client")
        if self.revocations.covers(identity_of(self.certificate)):
            return "is revoked"
        return chain_error(self.chain, self.authorities, self.revocations.lists, purpose)


def read_revocations(operation: str, folder: Path, known: Sequence[Any]) -> list[Any]:
    """Returns the revocation lists in the folder's crl.pem, or [] if there is no such file.

    known: the CA certificates, as in Credentials.known. Raises InvalidArgument if the file is damaged or from other
        CAs.
    """
    if not os.path.lexists(path := folder / REVOCATIONS):
        return []
    lists = certificates.read_revocations(operation, path)
    revocations = Revocations(lists, known)
    # OpenSSL ignores lists that it does not need, but a file of nothing else is the wrong file.
    if any(each.is_forged for each in revocations.kept) or all(map(revocations.is_foreign, revocations.kept)):
        raise InvalidArgument(f"{operation}: {path} is from a different CA or damaged, wanted one from {AUTHORITY}")
    check_signatures(operation, path, revocations.lists, known)
    return lists
