"""Parses sizes, counts, rates and durations as people write them: a number with an optional unit.

Spaces do not matter, nor does case, except for b (bits) and B (bytes) in rates. Each parser raises ValueError with the
end of a sentence ("wanted ..."), which the caller begins with the name of the option, the argument or the variable.
"""

import math
import re
from collections.abc import Mapping
from fractions import Fraction

_MAX_TEXT_LENGTH = 100  # characters
_QUANTITY = re.compile(r"\+?((?:\d+(?:\.\d*)?|\.\d+)(?:e[+-]?\d{1,3})?)\s*(\D*)", re.IGNORECASE)
_DECIMAL_PREFIXES = {"": 1} | {prefix: 1000**power for power, prefix in enumerate("kmgtp", 1)}
_BINARY_PREFIXES = {f"{prefix}i": 1024**power for power, prefix in enumerate("kmgtp", 1)}
_PREFIXES = _DECIMAL_PREFIXES | _BINARY_PREFIXES

# A letter alone is a power of 1024, as for dd, Docker and nccl-tests.
_BYTE_UNITS = {"": 1} | _BINARY_PREFIXES | {prefix[0]: scale for prefix, scale in _BINARY_PREFIXES.items()}
_BYTE_UNITS |= {prefix + word: scale for prefix, scale in _PREFIXES.items() for word in ("b", "byte", "bytes")}
_COUNT_UNITS = _PREFIXES | {"b": 10**9}  # as in "a model of 7B parameters"
_RATE_UNITS = {
    prefix + word: Fraction(scale) for prefix, scale in _PREFIXES.items() for word in ("", "b", "byte", "bytes")
}
_RATE_UNITS |= {prefix + word: Fraction(scale, 8) for prefix, scale in _PREFIXES.items() for word in ("bit", "bits")}
_TIME_UNITS = {
    name: Fraction(seconds)
    for names, seconds in (
        (("ns",), "1e-9"),
        (("us", "\N{MICRO SIGN}s", "\N{GREEK SMALL LETTER MU}s"), "1e-6"),
        (("ms", "msec"), "1e-3"),
        (("", "s", "sec", "secs", "second", "seconds"), "1"),
        (("m", "min", "mins", "minute", "minutes"), "60"),
        (("h", "hr", "hour", "hours"), "3600"),
        (("d", "day", "days"), "86400"),
    )
    for name in names
}


def parse_bytes(text: str) -> int:
    """Parses a number of bytes: "64K" and "64KiB" are 65536, "64KB" is 64000, "1.5 GB" is 1500000000."""
    return int(_parse_quantity(text, _BYTE_UNITS, "a number of bytes such as 4096, 64K, 256MB or 1.5GiB"))


def parse_byte_list(text: str) -> list[int]:
    """Parses comma-separated sizes in bytes. A trailing comma is allowed."""
    if re.search(r"\d,0\d\d", text):
        raise ValueError("wanted comma-separated sizes without thousands separators")
    return [parse_bytes(part) for part in [part for part in text.split(",") if part.strip()] or [""]]


def parse_count(text: str) -> int:
    """Parses a count: "1M" is 1000000, and "7B", "7G" and "7e9" are the same."""
    wanted = "a whole number such as 25000000, 25e6, 25M or 7B"
    if (number := _parse_quantity(text, _COUNT_UNITS, wanted)).denominator > 1:
        raise ValueError(f"wanted {wanted}")
    return int(number)


def parse_rate(text: str) -> float:
    """Parses a rate into bytes per second: "1G" and "1GB/s" are 1e9, as are "8Gbit", "8Gb/s" and "8Gbps"."""
    wanted = "bytes per second such as 1.25e9, 1.25G or 1.25GB/s, or bits such as 10Gbit/s"
    # Only here does case matter, between b and B.
    spelled = re.sub(r"bps$|(?<=[KMGTP])(i?)b(?=$|/)", r"\1bit", text.strip())
    if re.search(r"b(?:$|/)|BPS$", spelled):
        raise ValueError("wanted a unit that tells bytes (GB/s) from bits (Gbit/s)")
    return float(_parse_quantity(re.sub(r"(?i)/s(?:ec)?$|(?<=b)ps$", "", spelled), _RATE_UNITS, wanted))


def in_mbit(rate: float) -> str:
    """Formats a rate in bytes per second as Mbit/s, without the unit: "0.95", "9.6", "941"."""
    mbit = rate * 8e-6
    return f"{mbit:.0f}" if mbit >= 10 else f"{mbit:.2g}"


def parse_seconds(text: str) -> float:
    """Parses a duration into seconds: "5", "5s", "500ms", "2min", "1h"; "inf" is infinite."""
    if text.strip().lower().removeprefix("+") in ("inf", "infinity"):
        return math.inf
    exact = _parse_quantity(
        text, _TIME_UNITS, "seconds such as 30 or 0.5, or a duration such as 500ms, 5s, 2min or 1h", None
    )
    return float(exact) if exact < 10**300 else math.inf


def _parse_quantity(text: str, units: Mapping[str, int | Fraction], wanted: str, most: int | None = 10**30) -> Fraction:
    plain = re.sub(r"(?<=\d)_(?=\d)", "", text.strip()) if len(text) <= _MAX_TEXT_LENGTH else ""
    found = _QUANTITY.fullmatch(plain)
    if found and found[2].lower() in units:
        value = Fraction(found[1]) * units[found[2].lower()]
        if most is None or value <= most:
            return value
    raise ValueError(f"wanted {wanted}")
