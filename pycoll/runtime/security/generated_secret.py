"""The secrets that pycoll generates. A prefix tells them from those that a person may have chosen."""

import re
import secrets

_PREFIX = "pycoll1_"


def new_secret() -> str:
    return _PREFIX + secrets.token_hex(16)


def is_generated(secret: str) -> bool:
    return bool(re.fullmatch(_PREFIX + "[0-9a-f]{32}", secret))
