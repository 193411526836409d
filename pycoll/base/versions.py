"""Version numbers of other packages."""

import re


def release_of(version: str) -> tuple[int, ...]:
    """Returns the major and minor numbers of a version, such as (2, 9) for "2.9.0a0+git1"."""
    return tuple(map(int, re.findall(r"\d+", version)[:2]))
