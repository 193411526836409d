"""What all codecs have in common."""

from __future__ import annotations

from typing import Any

from .. import _core
from ..errors import InvalidArgument
from ..formats import Versioned


class Codec(Versioned):
    """Base class of all codecs. Use one of its subclasses."""

    core: _core.Encoder

    def at(self, step: int) -> Codec:
        """Returns the codec to use at `step`; this is self unless a parameter follows a schedule."""
        return self

    def scheduled(self) -> bool:
        """True if the codec changes from step to step."""
        return False


def encoder_of(codec: Any) -> _core.Encoder:
    """What the core encodes with.

    Raises InvalidArgument for what is no codec, and for a codec that does not encode one rank's array by itself.
    """
    encoder = getattr(codec, "core", None)
    if not isinstance(encoder, _core.Encoder):
        raise InvalidArgument(f"got codec {codec!r}, wanted one of pycoll.codec, pycoll.Int8() for example")
    return encoder


U32, U64 = (1 << 32) - 1, (1 << 64) - 1  # the largest numbers that the core takes
