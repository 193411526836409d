"""Certificates and keys as files, and the identity that a certificate gives."""

import functools
import hashlib
import os
import re
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.x509.oid import NameOID, PublicKeyAlgorithmOID

from ...base.files import read_text, replacing, trimmed
from ...errors import InvalidArgument
from . import der

ROLES = ("member", "client", "observer", "admin")
DER, PEM = serialization.Encoding.DER, serialization.Encoding.PEM
#: The files of an identity's folder. The authority's folder has the last two, too.
KEY, REQUEST, CERTIFICATE, AUTHORITY, REVOCATIONS = "key.pem", "request.pem", "cert.pem", "ca.pem", "crl.pem"
_PARSE_ERRORS = ValueError, TypeError, KeyError, UnsupportedAlgorithm, x509.InvalidVersion


class Identity(NamedTuple):
    """The identity that a certificate gives.

    party: the name of its holder, from the common name.
    role: one of ROLES, from the organizational unit, or "" if that is none of them.
    """

    party: str
    role: str
    serial: int
    certificate: Any = None

    def __str__(self) -> str:
        return f"party {self.party!r} with the role {self.role or 'none'}"


def check_party(operation: str, name: str) -> str:
    if not re.fullmatch(r"[\w.@-]+", name) or len(name.encode()) > 64:
        raise InvalidArgument(f"{operation}: the party is {name!r}, wanted 1 to 64 letters, digits and . _ @ -")
    return name


@functools.lru_cache(4096)
def identity_in(encoded: bytes) -> Identity:
    """Returns the identity in a DER certificate. Raises ValueError if it is not one."""
    return identity_of(x509.load_der_x509_certificate(encoded))


@functools.lru_cache(4096)
def subject_in(encoded: bytes) -> bytes:
    """Returns the subject of a DER certificate, in DER. Raises ValueError if it is not a certificate."""
    try:
        return x509.load_der_x509_certificate(encoded).subject.public_bytes()
    except x509.InvalidVersion as error:
        raise ValueError(str(error)) from None


def identity_of(certificate: Any) -> Identity:
    party, role = (attribute(certificate, oid) for oid in (NameOID.COMMON_NAME, NameOID.ORGANIZATIONAL_UNIT_NAME))
    return Identity(party, role if role in ROLES else "", certificate.serial_number, certificate)


def attribute(named: Any, oid: Any) -> str:
    """Returns the subject attribute `oid` of a certificate or signing request, or "" unless it has exactly one."""
    found = named.subject.get_attributes_for_oid(oid)
    return str(found[0].value)[:64] if len(found) == 1 else ""


def fingerprint(public_key: Any) -> str:
    return hashlib.sha256(public_key.public_bytes(DER, serialization.PublicFormat.SubjectPublicKeyInfo)).hexdigest()[
        :32
    ]


def extension(signed: Any, kind: type) -> Any:
    """Returns the value of an extension of a certificate, a revocation list or one of its entries; or None."""
    try:
        return signed.extensions.get_extension_for_class(kind).value
    except (x509.ExtensionNotFound, x509.DuplicateExtension, x509.UnsupportedGeneralNameType, *_PARSE_ERRORS):
        return None


def now() -> datetime:
    return datetime.now(UTC)


def moment(when: datetime) -> str:
    return f"{when:%Y-%m-%d %H:%M:%S} UTC"


def key_bytes(key: Any, encoding: Any, passphrase: bytes = b"") -> bytes:
    encryption = serialization.BestAvailableEncryption(passphrase) if passphrase else serialization.NoEncryption()
    return key.private_bytes(encoding, serialization.PrivateFormat.PKCS8, encryption)


def has_pss_key(certificate: Any) -> bool:
    return certificate.public_key_algorithm_oid == PublicKeyAlgorithmOID.RSASSA_PSS


def key_for(certificate: Any, key: Any) -> bytes:
    """Returns a certificate's private key in DER, labelled with the certificate's key algorithm.

    `cryptography` writes an RSA-PSS key as plain RSA, which OpenSSL does not pair with its certificate.
    """
    if not has_pss_key(certificate):
        return key_bytes(key, DER)
    version, _, numbers = der.children(key_bytes(key, DER))
    # The public key is the last of a certificate's sequences, and begins with its algorithm.
    *_, public_key = (each for each in der.children(certificate.tbs_certificate_bytes) if each[0] == der.SEQUENCE)
    return der.sequence(version, der.children(public_key)[0], numbers)


# ---- Files. `operation` begins the message of their InvalidArgument.


def read_certificates(operation: str, path: Path) -> list[Any]:
    return _read(operation, path, "CERTIFICATE", _parse_certificate, "a certificate")


def read_certificate(operation: str, path: Path) -> Any:
    """Returns the leaf certificate of a chain file, in whatever order the file has them."""
    chain = read_certificates(operation, path)
    return next((each for each in chain if all(other.issuer != each.subject for other in chain)), chain[0])


def read_key_pair(operation: str, path: Path, key_file: Path) -> tuple[Any, Any, list[Any]]:
    """Returns the certificate in `path` for the private key in `key_file`, that key, and the other certificates."""
    chain, key = read_certificates(operation, path), read_key(operation, key_file)
    for own in chain:
        if fingerprint(own.public_key()) == fingerprint(key.public_key()):
            return own, key, [each for each in chain if each != own]
    raise InvalidArgument(f"{operation}: {path} is for another key, wanted one for {key_file.name}")


def read_request(operation: str, path: Path) -> Any:
    return _read(operation, path, "CERTIFICATE REQUEST", x509.load_pem_x509_csr, "a signing request")[0]


def read_revocations(operation: str, path: Path) -> list[Any]:
    return _read(operation, path, "CRL", _parse_revocations, "a revocation list")


def read_key(operation: str, path: Path) -> Any:
    """Reads a private key. It never prompts for a passphrase, since ranks and services have no terminal."""

    def parse(pem: bytes) -> Any:
        with suppress(TypeError):  # The key is encrypted.
            return serialization.load_pem_private_key(pem, None)
        if not (given := os.environ.get("PYCOLL_KEY_PASSPHRASE")):
            raise InvalidArgument(f"{operation}: {path} is encrypted, wanted its passphrase in PYCOLL_KEY_PASSPHRASE")
        for passphrase in {given, given.removesuffix("\n"), trimmed(given)} - {""}:
            with suppress(ValueError):
                return serialization.load_pem_private_key(pem, os.fsencode(passphrase))
        raise InvalidArgument(f"{operation}: {path} cannot be decrypted with the passphrase in PYCOLL_KEY_PASSPHRASE")

    return _read(operation, path, "PRIVATE KEY", parse, "a private key")[0]


def _parse_certificate(pem: bytes) -> Any:
    """Parses a certificate completely, so that any error is raised while the file's name is known.

    `cryptography` parses keys, names and dates only when they are first used.
    """
    certificate = x509.load_pem_x509_certificate(pem)
    _ = certificate.subject, certificate.issuer, certificate.not_valid_before_utc, certificate.not_valid_after_utc
    certificate.public_key()
    return certificate


def _parse_revocations(pem: bytes) -> Any:
    revocations = x509.load_pem_x509_crl(pem)
    _ = revocations.issuer, revocations.last_update_utc, revocations.next_update_utc
    return revocations


def _read[T](operation: str, path: Path, label: str, parse: Callable[[bytes], T], wanted: str) -> list[T]:
    """Parses every PEM block in the file whose label ends with `label`.

    A damaged block raises InvalidArgument instead of being skipped, since it may hold a revocation.
    """
    text, found = read_text(operation, path), []
    # An end without a beginning matches too, and fails to parse.
    begin, end = (f"-----{word} [A-Z0-9 ]*{label}-----" for word in ("BEGIN", "END"))
    for block in re.finditer(f"{begin}.*?({end}|(?=-----BEGIN)|$)|{end}", text, re.DOTALL):
        try:
            found.append(parse("\n".join(map(str.strip, block[0].splitlines())).encode()))
        except InvalidArgument:
            raise
        except _PARSE_ERRORS:
            line = text.count("\n", 0, block.start()) + 1
            raise InvalidArgument(f"{operation}: {path} is damaged at line {line}, wanted {wanted} in PEM") from None
    if not found:
        raise InvalidArgument(f"{operation}: {path} is damaged or of the wrong type, wanted {wanted} in PEM")
    return found


def write_public(path: Path, *public: Any) -> None:
    """Writes certificates or revocation lists in PEM, atomically, since a running job may be reading the file."""
    with replacing(path) as draft:
        draft.write_bytes(b"".join(each.public_bytes(PEM) for each in public))


def write_key(path: Path, key: Any) -> None:
    """Writes a private key to a new file that only its owner can read.

    Raises FileExistsError if the file exists, since an overwritten key would be lost.
    """
    path.parent.mkdir(0o700, parents=True, exist_ok=True)
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        file.write(key_bytes(key, PEM, os.fsencode(trimmed(os.environ.get("PYCOLL_KEY_PASSPHRASE", "")))))
