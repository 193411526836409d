"""Version numbers of other packages."""

import re


def release_of(version: str) -> tuple[int, ...]:
    """(2, 9) of "2.9.0a0+git1"."""
    return tuple(map(int, re.findall(r"\d+", version)[:2]))
