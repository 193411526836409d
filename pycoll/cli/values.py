"""Option types for argparse, which puts the option's name before their error messages."""

import argparse
from collections.abc import Callable

from ..base import quantities


def option_type[T](parse: Callable[[str], T]) -> Callable[[str], T]:
    """Returns an argparse type that keeps the message of `parse`'s ValueError, which argparse would drop."""

    def typed(text: str) -> T:
        try:
            return parse(text)
        except ValueError as error:
            raise argparse.ArgumentTypeError(f"{text[:100]!r}: {error}") from None

    return typed


size = option_type(quantities.parse_bytes)
sizes = option_type(quantities.parse_byte_list)
count = option_type(quantities.parse_count)
rate = option_type(quantities.parse_rate)
deadline = option_type(quantities.parse_seconds)


@option_type
def duration(text: str) -> float:
    """Parses a duration in seconds, which unlike a deadline cannot be infinite."""
    if (seconds := quantities.parse_seconds(text)) > 1e9:
        raise ValueError("wanted a finite number of seconds, at most 1e9")
    return seconds


def names(text: str) -> list[str]:
    """Splits a comma-separated list into lower-case names."""
    return [name for part in text.split(",") if (name := part.strip().lower())]
