"""Secrets and passphrases as they come from files, by way of the environment."""

from __future__ import annotations

import string


def trimmed(secret: str) -> str:
    """Without surrounding white space and a byte order mark. A blank one stays, or its job would have no key."""
    return secret.strip(string.whitespace + "\ufeff\xa0") or secret
