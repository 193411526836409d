"""Verifies a certificate chain with OpenSSL outside a TLS handshake, by the same rules as within one."""

from collections.abc import Iterable, Sequence
from typing import Any, Literal

from ... import _core
from .certificates import AUTHORITY, CERTIFICATE, DER, moment
from .openssl import openssl_version

#: OpenSSL's names. "" ignores key purposes and dates, as is right for a signature made in the past.
Purpose = Literal["ssl_client", "ssl_server", ""]
PURPOSES: tuple[Purpose, ...] = "ssl_client", "ssl_server"
# From OpenSSL's x509_vfy.h.
_NOT_YET_VALID, _EXPIRED, _WRONG_PURPOSE, _UNTRUSTED = 9, 10, 26, (2, 7, 18, 19, 20, 21)


def ders_of(objects: Iterable[Any]) -> list[bytes]:
    return [each.public_bytes(DER) for each in objects]


def issuers_of(certificate: Any, candidates: Sequence[Any]) -> list[Any]:
    """Returns the candidates that may be CAs in a certificate's chain, the direct issuer first.

    It only compares names, and verifies no signatures.
    """
    found = [certificate]
    for below in found:
        found += [each for each in dict.fromkeys(candidates) if each.subject == below.issuer and each not in found[1:]]
    return found[1:]


def chain_error(
    chain: Sequence[Any], authorities: Sequence[Any], revocations: Sequence[Any] = (), purpose: Purpose = ""
) -> str:
    """Verifies the chain's first certificate with OpenSSL, and returns why it is rejected, or "".

    The reason is a phrase such as "has expired at ...".
    """
    openssl_version()
    code, text = _core.verify_chain(ders_of(chain), ders_of(authorities), ders_of(revocations), purpose)
    if not code:
        return ""
    path = [chain[0], *issuers_of(chain[0], [*chain[1:], *authorities])]
    if code == _EXPIRED:
        first = min(path, key=lambda each: each.not_valid_after_utc)
        cause = "" if first == chain[0] else f" with its CA {first.subject.rfc4514_string()!r}"
        return f"has expired at {moment(first.not_valid_after_utc)}{cause}"
    if code == _NOT_YET_VALID:
        return f"is not valid before {moment(max(each.not_valid_before_utc for each in path))}"
    if code == _WRONG_PURPOSE:
        return f"does not allow TLS {purpose.removeprefix('ssl_')} authentication: {text}"
    if code in _UNTRUSTED:
        return (
            f"is from another authority than those of its {AUTHORITY} ({text}); if "
            f"{path[-1].issuer.rfc4514_string()!r} is an intermediate CA, append its certificate to {CERTIFICATE}"
        )
    return f"is refused by OpenSSL: {text}"


def anchor_of(chain: Sequence[Any], authorities: Sequence[Any]) -> Any:
    """Returns the trust anchor of `chain`: the topmost CA in `authorities` that has certified it, or None.

    Validity dates are ignored.
    """
    issuers = issuers_of(chain[0], [*chain[1:], *authorities])
    trusted = (each for each in reversed(issuers) if each in authorities)
    return next((each for each in trusted if not chain_error([chain[0], *issuers], [each])), None)
