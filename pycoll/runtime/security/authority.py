"""A certificate authority, which issues certificates that name a party and a role, and signs revocation lists."""

import hmac
import os
import time
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ed448, ed25519, padding
from cryptography.hazmat.primitives.kdf.scrypt import Scrypt
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from ...base.files import trimmed
from .certificates import extension, fingerprint, has_pss_key, now
from .generated_secret import is_generated
from .revocations import is_removal

#: In every certificate in place of a host's name, for clients that insist on one.
SERVER_NAME = "pycoll"
_SALT = b"pycoll authority"
_UNLIMITED_VALIDITY = datetime(2000, 1, 1, tzinfo=UTC), datetime(9999, 12, 31, tzinfo=UTC)
_CLOCK_SKEW = timedelta(days=1)  # by which another machine's clock may be behind
_SECOND = timedelta(seconds=1)
_USAGES = (
    "digital_signature content_commitment key_encipherment data_encipherment key_agreement key_cert_sign crl_sign "
    "encipher_only decipher_only"
)


def new_key() -> Any:
    return ed25519.Ed25519PrivateKey.generate()


def signing_request(key: Any, party: str) -> Any:
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, party)])
    return x509.CertificateSigningRequestBuilder().subject_name(name).sign(key, _hash_for(key))


@dataclass(frozen=True)
class Authority:
    """A CA's key and certificate. In its methods, days=None makes a certificate that never expires.

    parents: the certificates that lead from this CA to a root CA.
    """

    key: Any = field(repr=False)
    certificate: Any
    parents: tuple[Any, ...] = ()

    @staticmethod
    def of_key(key: Any, days: float | None) -> Authority:
        return Authority(key, _ca_certificate(key, key, days, 0))

    @staticmethod
    def of_secret(secret: str) -> Authority:
        """Derives a CA from a secret, so that all who have the secret get the same key.

        Stored certificates and audit logs depend on the salt and the scrypt cost used here, so these cannot change.
        Both are too weak to protect a password, so the secret must be random. A secret that pycoll generated has 128
        random bits, and needs no slow hash.

        Stored certificates and logs also depend on any white space around the secret. So an untrimmed secret keeps its
        own key, and the CA of the trimmed secret cross-signs it, which lets holders of the two forms authenticate each
        other.
        """
        if is_generated(secret):
            seed = hmac.digest(_SALT, secret.encode(), "sha256")
        else:
            seed = Scrypt(_SALT, 32, n=1 << 14, r=8, p=1).derive(os.fsencode(secret))
        key = ed25519.Ed25519PrivateKey.from_private_bytes(seed)
        parents: tuple[Any, ...] = ()
        if trimmed(secret) != secret:
            root = Authority.of_secret(trimmed(secret))
            parents = _ca_certificate(key, root.key, None, 0), root.certificate
        return Authority(key, _ca_certificate(key, key, None, 1), parents)

    @property
    def chain(self) -> tuple[Any, ...]:
        return self.certificate, *self.parents

    def issue(self, public_key: Any, party: str, role: str, days: float | None) -> Any:
        parts = [(NameOID.ORGANIZATIONAL_UNIT_NAME, role), (NameOID.COMMON_NAME, party)]
        name = x509.Name([x509.NameAttribute(*part) for part in parts])
        builder = _builder(name, self.certificate.subject, public_key, days)
        for value, is_critical in (
            (x509.BasicConstraints(False, None), True),
            (_usage("digital_signature"), True),
            (x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]), False),
            (x509.SubjectAlternativeName([x509.DNSName(SERVER_NAME)]), False),
            (self._key_id(), False),
        ):
            builder = builder.add_extension(value, is_critical)
        return self._sign(builder)

    def revoke(self, serials: Iterable[int], *former: Any) -> Any:
        """Returns a new revocation list, with `serials` and the entries of the `former` lists that it replaces.

        It is valid as long as the CA is, so that a job does not end because nobody has renewed the list.
        former: this CA's previous lists, the latest first.
        """
        entries = {entry.serial_number: entry for each in reversed(former) for entry in each}
        entries = {serial: _copy_revocation_entry(entry) for serial, entry in entries.items() if not is_removal(entry)}
        for serial in serials:
            entries.setdefault(serial, x509.RevokedCertificateBuilder(serial, now()).build())
        # OpenSSL takes the list with the later date, and another tool does not date its lists back.
        date = max([now() - _CLOCK_SKEW, *(each.last_update_utc + _SECOND for each in former)])
        if timedelta() < (early := date - now()) <= _SECOND:
            time.sleep(early.total_seconds())
        end = max(self.certificate.not_valid_after_utc, date)
        builder = x509.CertificateRevocationListBuilder(self.certificate.subject, date, end, [], [*entries.values()])
        builder = builder.add_extension(x509.CRLNumber(max(map(number_of, former), default=0) + 1), False)
        return self._sign(builder.add_extension(self._key_id(), False))

    def _key_id(self) -> Any:
        own = extension(self.certificate, x509.SubjectKeyIdentifier)  # CAs derive it from their key in several ways.
        own = own or x509.SubjectKeyIdentifier.from_public_key(self.key.public_key())
        return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(own)

    def _sign(self, builder: Any) -> Any:
        pss = padding.PSS(padding.MGF1(hashes.SHA256()), padding.PSS.DIGEST_LENGTH)
        return builder.sign(self.key, _hash_for(self.key), rsa_padding=pss if has_pss_key(self.certificate) else None)


def number_of(revocations: Any) -> int:
    """Returns a revocation list's CRL number, or its timestamp if it has none.

    Earlier releases used the timestamp in their audit logs and lists.
    """
    number = extension(revocations, x509.CRLNumber)
    return number.crl_number if number else int(revocations.last_update_utc.timestamp())


def _copy_revocation_entry(entry: Any) -> Any:
    builder = x509.RevokedCertificateBuilder(entry.serial_number, entry.revocation_date_utc)
    reason = extension(entry, x509.CRLReason)
    return (builder.add_extension(reason, False) if reason else builder).build()


def _ca_certificate(key: Any, signer: Any, days: float | None, path_length: int) -> Any:
    # Each CA has its own name, so that another CA's certificate can be told from a damaged one.
    subject, issuer = (
        x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"pycoll {fingerprint(each.public_key())}")])
        for each in (key, signer)
    )
    builder = _builder(subject, issuer, key.public_key(), days)
    builder = builder.add_extension(x509.BasicConstraints(True, path_length), True)
    builder = builder.add_extension(_usage("key_cert_sign", "crl_sign"), True)
    builder = builder.add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), False)
    return builder.sign(signer, _hash_for(signer))


def _builder(subject: Any, issuer: Any, public_key: Any, days: float | None) -> Any:
    begin, end = _UNLIMITED_VALIDITY if days is None else (now() - _CLOCK_SKEW, now() + timedelta(days))
    return x509.CertificateBuilder(issuer, subject, public_key, x509.random_serial_number(), begin, end)


def _usage(*allowed: str) -> Any:
    return x509.KeyUsage(**{name: name in allowed for name in _USAGES.split()})


def _hash_for(key: Any) -> Any:
    return None if isinstance(key, ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey) else hashes.SHA256()
