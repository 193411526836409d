"""What a process proves itself with, and whom it believes."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import serialization

from ..errors import InvalidArgument
from . import certificates
from .authority import Authority, new_key
from .certificates import AUTHORITY, CERTIFICATE, DER, KEY, REVOCATIONS, fingerprint, moment

#: The party of all who have the job's secret. `pycoll keys` issues no name with a space.
HOLDER = "holder of the secret"


@dataclass(frozen=True)
class Credentials:
    """revocations: the authority's list, or None."""

    certificate: Any
    key: Any = field(repr=False)
    authority: Any
    revocations: Any = None

    @staticmethod
    def issued_by(authority: Authority, role: str) -> Credentials:
        """With a new key, for a holder of the authority's secret."""
        key = new_key()
        return Credentials(authority.issue(key.public_key(), HOLDER, role, None), key, authority.certificate)

    @staticmethod
    def read(operation: str, folder: Path) -> Credentials:
        """Raises InvalidArgument."""
        certificate = certificates.read_certificate(operation, folder / CERTIFICATE)
        key = certificates.read_key(operation, folder / KEY)
        authority = certificates.read_certificate(operation, folder / AUTHORITY)
        if fingerprint(key.public_key()) != fingerprint(certificate.public_key()):
            raise InvalidArgument(f"{operation}: {folder / CERTIFICATE} is for another key, wanted one for {KEY}")
        return Credentials(certificate, key, authority, read_revocations(operation, folder, authority))

    @staticmethod
    def from_der(certificate: bytes, key: bytes, authority: bytes, revocations: bytes) -> Credentials:
        return Credentials(
            x509.load_der_x509_certificate(certificate),
            serialization.load_der_private_key(key, None),
            x509.load_der_x509_certificate(authority),
            x509.load_der_x509_crl(revocations) if revocations else None,
        )

    def der(self) -> tuple[bytes, bytes, bytes, bytes]:
        revocations = b"" if self.revocations is None else self.revocations.public_bytes(DER)
        key = certificates.key_bytes(self.key, DER)
        return self.certificate.public_bytes(DER), key, self.authority.public_bytes(DER), revocations

    def is_revoked(self, serial: int) -> bool:
        revocations = self.revocations
        return revocations is not None and revocations.get_revoked_certificate_by_serial_number(serial) is not None

    def flaw(self) -> str:
        """Why others would refuse the certificate, as the end of a sentence about it; "" if they would not."""
        certificate, now = self.certificate, certificates.now()
        if not certificates.is_issued_by(certificate, self.authority):
            return f"is from another authority than that of its {AUTHORITY}"
        if now > (end := min(certificate.not_valid_after_utc, self.authority.not_valid_after_utc)):
            return f"has expired at {moment(end)}"
        if now < certificate.not_valid_before_utc:
            return f"is not valid before {moment(certificate.not_valid_before_utc)}"
        return "is revoked" if self.is_revoked(certificate.serial_number) else ""


def read_revocations(operation: str, folder: Path, authority: Any) -> Any:
    """The folder's list, or None if it has none. Raises InvalidArgument."""
    if not (path := folder / REVOCATIONS).exists():
        return None
    revocations = certificates.read_revocations(operation, path)
    if not revocations.is_signature_valid(authority.public_key()):
        raise InvalidArgument(f"{operation}: {path} is from a different CA, wanted one from {AUTHORITY}")
    return revocations
