"""Finds the CA that has signed a certificate or a revocation list. A name is not enough: a CA may have two keys."""

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa

from ...base.formats import damaged
from ...base.logger import log
from .certificates import extension, fingerprint


class Signer(NamedTuple):
    """The CA that has signed a certificate or a revocation list.

    name: the CA's name, normalized by comparable().
    key: the fingerprint of its key, if the CA's certificate is known, else "".
    key_id: for an unknown CA, the authority key identifier in what it signed, else b"".
    """

    name: Any
    key: str = ""
    key_id: bytes = b""

    def may_be(self, other: Signer) -> bool:
        return self == other or (self[:2] == other[:2] and not (self.key_id and other.key_id))


def comparable(name: Any) -> Any:
    """Returns an X.509 name in a form that compares as in OpenSSL, which ignores case and repeated spaces."""
    return tuple(frozenset((each.oid, *str(each.value).lower().split()) for each in part) for part in name.rdns)


def as_signer(authority: Any) -> Signer:
    return Signer(comparable(authority.subject), fingerprint(authority.public_key()))


def named_like(name: Any, known: Sequence[Any]) -> list[Any]:
    """Returns the CA certificates in `known` whose subject is `name`, an X.509 name normalized by comparable()."""
    return [each for each in known if comparable(each.subject) == name]


def signer_of(signed: Any, known: Sequence[Any]) -> Signer:
    name = comparable(signed.issuer)
    for authority in named_like(name, known):
        if _has_signed(authority.public_key(), signed):
            return as_signer(authority)
    claimed = extension(signed, x509.AuthorityKeyIdentifier)
    return Signer(name, key_id=(claimed and claimed.key_identifier) or b"")


def check_signatures(operation: str, path: Path, content: Sequence[Any], known: Sequence[Any]) -> None:
    """Detects damaged certificates or revocation lists in a file, by verifying those that a known CA has signed.

    A wrong signature raises InvalidArgument if the CA is identified by its key id. If only its name matches, the
    signature may be from a former key of that CA, so it only warns.
    """
    for signed in content:
        claimed = extension(signed, x509.AuthorityKeyIdentifier)
        ids = {each: extension(each, x509.SubjectKeyIdentifier) for each in known}
        by_id = [each for each in known if claimed and ids[each] and ids[each].digest == claimed.key_identifier]
        suspects = [*by_id, *named_like(comparable(signed.issuer), known)]
        if not claimed and signed in known and re.fullmatch(r"CN=pycoll \w{32}", signed.subject.rfc4514_string()):
            suspects.append(signed)  # Its issuer's name may be what is damaged, and pycoll's CAs have no key id for it.
        if suspects and not any(_has_signed(each.public_key(), signed) for each in suspects):
            if by_id:
                raise damaged(operation, path, "a signature in it does not match its CA's key")
            log.warning("%s: %s is damaged, or has a signature from another key of its CA", operation, path)


def _has_signed(key: Any, signed: Any) -> bool:
    """Whether the public key `key` verifies the signature of a certificate or a revocation list.

    The ready-made checks of `cryptography` are not used, since they refuse SHA-1, which OpenSSL accepts.
    """
    content = signed.tbs_certificate_bytes if isinstance(signed, x509.Certificate) else signed.tbs_certlist_bytes
    scheme: tuple[Any, ...] = ()
    try:
        digest = signed.signature_hash_algorithm
        if isinstance(key, rsa.RSAPublicKey):
            scheme = signed.signature_algorithm_parameters or padding.PKCS1v15(), digest
        elif isinstance(key, ec.EllipticCurvePublicKey):
            scheme = (ec.ECDSA(digest),)
        elif digest:  # DSA takes one, and EdDSA does not.
            scheme = (digest,)
        key.verify(signed.signature, content, *scheme)
    except UnsupportedAlgorithm:  # OpenSSL may know it, and checks the signature in each handshake.
        return True
    except InvalidSignature, TypeError, ValueError:
        return False
    return True
