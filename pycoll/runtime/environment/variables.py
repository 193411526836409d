"""Reads environment variables leniently: case and surrounding spaces do not matter, and blank means not set.

For an invalid value, each function raises InvalidArgument with the variable's name.
"""

import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from ...base.arguments import check_name, check_number
from ...base.quantities import parse_bytes, parse_count, parse_seconds
from ...errors import InvalidArgument

_FLAGS = dict.fromkeys(("1", "true", "on", "yes"), True) | dict.fromkeys(("0", "false", "off", "no"), False)
_LARGEST_COUNT = 10**6


def text(name: str) -> str:
    return os.environ.get(name, "").strip()


def items(name: str) -> tuple[str, ...]:
    """Returns the non-empty items of a comma-separated variable."""
    return tuple(filter(None, map(str.strip, text(name).split(","))))


def choice(name: str, names: Iterable[str], synonyms: Mapping[str, str] | None = None) -> str | None:
    """Returns the variable's value, which must be one of the lower-case `names`, or None if it is unset."""
    given = text(name).lower()
    return check_name("init", name, (synonyms or {}).get(given, given), names) if given else None


def flag(name: str) -> bool | None:
    given = text(name)
    if given and given.lower() not in _FLAGS:
        raise InvalidArgument(f"init: {name} is {given!r}, wanted 0 or 1, false or true, off or on, no or yes")
    return _FLAGS.get(given.lower())


def flag_or_auto(name: str) -> str | None:
    """Returns the variable as "on", "off" or "auto", or None if it is unset. It accepts 1, false and so on too."""
    return choice(name, ("on", "off", "auto"), {word: "on" if is_on else "off" for word, is_on in _FLAGS.items()})


def count(name: str, default: int) -> int:
    given = text(name)
    if not given:
        return default
    with suppress(ValueError):
        if 0 < (number := parse_count(given)) <= _LARGEST_COUNT:
            return number
    raise InvalidArgument(f"init: {name} is {given!r}, wanted a whole number from 1 to {_LARGEST_COUNT}")


def size(name: str, default: int) -> int:
    """Returns the variable as a number of bytes, from 1 MiB to 1 TiB."""
    with suppress(ValueError):
        if 1 << 20 <= (number := parse_bytes(text(name)) if text(name) else default) <= 1 << 40:
            return number
    raise InvalidArgument(f"init: {name} is {text(name)!r}, wanted a size from 1MiB to 1024GiB")


def seconds(name: str, default: float) -> float:
    return checked_seconds(name, text(name) or default)


def checked_seconds(what: str, given: Any) -> float:
    """Converts a number or a duration such as "500ms" to seconds, which must be above 0 and may be infinite.

    what: the variable, or the argument that overrides it, for the error message.
    """
    try:
        number = parse_seconds(given) if isinstance(given, str) else float(given)
    except TypeError, ValueError:
        try:
            number = float(given)
        except TypeError, ValueError:
            wanted = "a number above 0, a duration such as 500ms, 5s or 2min, or inf"
            raise InvalidArgument(f"init: {what}, in seconds, is {given!r}, wanted {wanted}") from None
    return check_number("init", f"{what}, in seconds,", number, above=0)


def file_name(name: str) -> str:
    """Returns the variable as a file name, with ~ expanded.

    Service managers, container runtimes and quoted shell values leave the ~ unexpanded.
    """
    exact = os.environ.get(name, "")
    return os.path.expanduser(exact if os.path.lexists(exact) else exact.strip())  # noqa: PTH111 (never raises)


def path(name: str) -> Path | None:
    given = file_name(name)
    return Path(given).absolute() if given else None  # The program may change its directory.
