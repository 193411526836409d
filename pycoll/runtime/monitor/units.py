"""Formats durations and sizes for messages and tables."""


def duration(nanoseconds: float) -> str:
    """Formats a duration, such as "1.52 s", "31.4 ms" or "12 µs"."""
    for unit, scale in (("s", 1e9), ("ms", 1e6), ("µs", 1e3)):
        if nanoseconds >= scale:
            return f"{_rounded(nanoseconds / scale)} {unit}"
    return f"{nanoseconds:.0f} ns" if nanoseconds else "0 s"


def size(nbytes: float) -> str:
    """Formats a size, such as "1.52 GB"."""
    for unit, scale in (("TB", 1e12), ("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if nbytes >= scale:
            return f"{_rounded(nbytes / scale)} {unit}"
    return f"{nbytes:.0f} B"


def _rounded(number: float) -> str:
    return f"{number:.3g}" if number < 100 else f"{number:.0f}"
