"""Types of options for argparse, which puts the option's name before their sentences."""

import argparse
from collections.abc import Callable

from ..base import quantities


def option_type[T](parse: Callable[[str], T]) -> Callable[[str], T]:
    """Of a function whose ValueError says what was wanted; argparse would drop that."""

    def typed(text: str) -> T:
        try:
            return parse(text)
        except ValueError as wanted:
            raise argparse.ArgumentTypeError(f"{text[:100]!r}: {wanted}") from None

    return typed


size = option_type(quantities.parse_bytes)
sizes = option_type(quantities.parse_byte_list)
count = option_type(quantities.parse_count)
rate = option_type(quantities.parse_rate)
deadline = option_type(quantities.parse_seconds)


@option_type
def duration(text: str) -> float:
    """Seconds that something lasts, which unlike a deadline cannot be infinite."""
    if (seconds := quantities.parse_seconds(text)) > 1e9:
        raise ValueError("wanted a finite number of seconds, at most 1e9")
    return seconds


def names(text: str) -> list[str]:
    """Of a list with commas, in lower case."""
    return [name for part in text.split(",") if (name := part.strip().lower())]
