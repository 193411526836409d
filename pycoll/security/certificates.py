"""Certificates and keys as files, and the identity that a certificate gives."""

from __future__ import annotations

import functools
import hashlib
import os
import re
from collections.abc import Callable
from datetime import datetime, timezone
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.x509.oid import NameOID

from ..errors import InvalidArgument
from ..files import read_text, replacing

T = TypeVar("T")

ROLES = ("member", "client", "observer", "admin")
DER, PEM = serialization.Encoding.DER, serialization.Encoding.PEM
#: The files of an identity's folder. The authority's folder has the last two, too.
KEY, REQUEST, CERTIFICATE, AUTHORITY, REVOCATIONS = "key.pem", "request.pem", "cert.pem", "ca.pem", "crl.pem"


class Identity(NamedTuple):
    """party: the certificate's common name. role: its organizational unit."""

    party: str
    role: str
    serial: int

    def __str__(self) -> str:
        return f"party {self.party!r} with the role {self.role or 'none'}"


def check_party(operation: str, name: str) -> str:
    if not re.fullmatch(r"[\w.@-]+", name) or len(name.encode()) > 64:
        raise InvalidArgument(f"{operation}: the party is {name!r}, wanted 1 to 64 letters, digits and . _ @ -")
    return name


@functools.lru_cache(4096)
def identity_in(der: bytes) -> Identity:
    """Raises ValueError for what is no certificate."""
    return identity_of(x509.load_der_x509_certificate(der))


@functools.lru_cache(4096)
def subject_in(der: bytes) -> bytes:
    """In DER. Raises ValueError for what is no certificate."""
    try:
        return x509.load_der_x509_certificate(der).subject.public_bytes()
    except x509.InvalidVersion as error:
        raise ValueError(str(error)) from None


def identity_of(certificate: Any) -> Identity:
    party, role = (attribute(certificate, oid) for oid in (NameOID.COMMON_NAME, NameOID.ORGANIZATIONAL_UNIT_NAME))
    return Identity(party, role if role in ROLES else "", certificate.serial_number)


def attribute(named: Any, oid: Any) -> str:
    """Of the subject of a certificate or a request; "" unless it has exactly one."""
    found = named.subject.get_attributes_for_oid(oid)
    return str(found[0].value)[:64] if len(found) == 1 else ""


def fingerprint(public_key: Any) -> str:
    return hashlib.sha256(public_key.public_bytes(DER, serialization.PublicFormat.SubjectPublicKeyInfo)).hexdigest()[
        :32
    ]


def is_issued_by(certificate: Any, authority: Any) -> bool:
    try:
        certificate.verify_directly_issued_by(authority)
    except (InvalidSignature, ValueError, TypeError):
        return False
    return True


def now() -> datetime:
    return datetime.now(timezone.utc)


def moment(when: datetime) -> str:
    return f"{when:%Y-%m-%d %H:%M:%S} UTC"


def key_bytes(key: Any, encoding: Any) -> bytes:
    return key.private_bytes(encoding, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())


# ---- Files. `operation` begins the message of their InvalidArgument.


def read_certificate(operation: str, path: Path) -> Any:
    return _read(operation, path, x509.load_pem_x509_certificate, "a certificate")


def read_request(operation: str, path: Path) -> Any:
    return _read(operation, path, x509.load_pem_x509_csr, "a signing request")


def read_revocations(operation: str, path: Path) -> Any:
    return _read(operation, path, x509.load_pem_x509_crl, "a revocation list")


def read_key(operation: str, path: Path) -> Any:
    return _read(
        operation, path, lambda pem: serialization.load_pem_private_key(pem, None), "a private key without a password"
    )


def _read(operation: str, path: Path, parse: Callable[[bytes], T], wanted: str) -> T:
    text = read_text(operation, path)
    try:
        return parse(text.encode())
    except (ValueError, TypeError, UnsupportedAlgorithm, x509.InvalidVersion):
        raise InvalidArgument(f"{operation}: {path} is damaged or of the wrong type, wanted {wanted} in PEM") from None


def write_public(path: Path, public: Any) -> None:
    """A running job may read the file at any moment, so it is replaced as a whole."""
    with replacing(path) as draft:
        draft.write_bytes(public.public_bytes(PEM))


def write_key(path: Path, key: Any) -> None:
    """Only its user can read the file. Raises FileExistsError, since a key that is overwritten is lost."""
    path.parent.mkdir(0o700, parents=True, exist_ok=True)
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        file.write(key_bytes(key, PEM))
