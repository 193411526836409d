"""Shamir's secret sharing (1979): any `threshold` shares give the secret, fewer say nothing about it."""

import secrets
from collections.abc import Iterable, Mapping

from ...base.arguments import check_whole
from ...errors import Error, InvalidArgument

#: The smallest prime above 2^256, so that 32 bytes are one element of the field.
PRIME = 2**256 + 297
SECRET_BYTES, SHARE_BYTES = 32, 33


class TooFewShares(Error):
    """Raised if too many clients have dropped out to unmask the round's sum."""


def split(secret: bytes, threshold: int, holders: Iterable[int]) -> dict[int, bytes]:
    """Splits a secret into a share of 33 bytes for each holder. Holders are numbered from 0."""
    # The share of holder -1 would be the secret itself.
    holders = [check_whole("secure aggregation", "a client's number", holder, 0, PRIME - 2) for holder in holders]
    check_whole("split", "threshold", threshold, 1)
    if len(secret) != SECRET_BYTES or threshold > len(holders) or len(set(holders)) < len(holders):
        raise InvalidArgument(
            f"split: got {len(secret)} bytes, threshold {threshold} of {len(holders)} holders; wanted {SECRET_BYTES} "
            "bytes and a threshold of at most as many different holders"
        )
    # The secret is the polynomial's value at 0; all other coefficients are uniform.
    coefficients = [int.from_bytes(secret, "big"), *(secrets.randbelow(PRIME) for _ in range(threshold - 1))]
    return {holder: _evaluate_polynomial(coefficients, holder + 1).to_bytes(SHARE_BYTES, "big") for holder in holders}


def join(shares: Mapping[int, bytes], threshold: int) -> bytes:
    """Reconstructs the secret from `shares`, keyed by holder.

    Raises TooFewShares if there are fewer than `threshold`, or if they evidently do not belong together.
    """
    if len(shares) < check_whole("join", "threshold", threshold, 1):
        raise TooFewShares(f"secure aggregation: {len(shares)} clients gave their shares, wanted at least {threshold}")
    points = {holder + 1: int.from_bytes(share, "big") for holder, share in list(shares.items())[:threshold]}
    secret = 0
    for x, y in points.items():  # Lagrange's interpolation at 0
        numerator = denominator = 1
        for other in points:
            if other != x:
                numerator = numerator * other % PRIME
                denominator = denominator * (other - x) % PRIME
        secret = (secret + y * numerator * pow(denominator, -1, PRIME)) % PRIME
    if secret >> (8 * SECRET_BYTES):
        raise TooFewShares("secure aggregation: the shares do not belong together")
    return secret.to_bytes(SECRET_BYTES, "big")


def _evaluate_polynomial(coefficients: list[int], x: int) -> int:
    value = 0
    for coefficient in reversed(coefficients):
        value = (value * x + coefficient) % PRIME
    return value
