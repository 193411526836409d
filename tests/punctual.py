"""Bounds on time. Other work on the machine can break one, so a test that was only late is run again, twice at most."""


class Late(AssertionError):
    """Something took longer than it should."""


def in_time(seconds: float, most: float, about: object = "") -> None:
    """Raises Late. To be called when all else has been found right: that is never run again."""
    if not seconds < most:
        raise Late(f"took {seconds:.3f} s, wanted less than {most:g} s {about}")
