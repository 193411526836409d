"""The base class of all codecs."""

from typing import Any

from .. import _core
from ..base.formats import Versioned
from ..errors import InvalidArgument


class Codec(Versioned):
    """Base class of all codecs.

    A subclass provides `core`, and overrides the properties below that differ for it. Optimizers and collectives read
    these properties, so a new codec needs no change in them. They also read two optional attributes: `block`, the
    number of elements that share a scale, and `ratio`, the fraction of the elements that a sparse codec sends.
    """

    core: _core.Encoder

    #: Only some of the elements are sent.
    is_sparse: bool = False
    #: One rank can encode an array without communicating.
    encodes_alone: bool = True
    #: Every element is rounded finely enough to be used without error feedback, as weights are.
    keeps_every_element: bool = False
    #: The codec takes a list of float32 matrices, and runs its own collectives in a method `allreduce`.
    #: Its `checked_inputs` refuses wrong arguments before that.
    needs_matrices: bool = False
    #: All ranks use the same positions and scales, so a dense allreduce can sum their payloads.
    is_summable: bool = False
    #: Decoding returns exactly what was encoded.
    is_lossless: bool = False
    #: An element's sign is sent, but nothing of its own magnitude.
    is_sign_only: bool = False
    #: Optimizers clear the residual when the script discards a gradient. A quantizer needs no such rule.
    forgets_skipped_steps: bool = False
    #: So few bits are sent that optimizers rotate each matrix first, which makes most of its elements small.
    wants_rotation: bool = False
    #: A codec that needs matrices bounds its residual as a quantizer does, so a skipped step needs no rollback.
    bounds_residual: bool = False
    #: Matrices travel as two quantized factors, in two allreduces of which the second needs the first one's result.
    has_encoded_factors: bool = False

    def at(self, step: int) -> Codec:
        """Returns the codec to use at `step`; this is self unless a parameter follows a schedule."""
        return self

    def scheduled(self) -> bool:
        """True if the codec changes from step to step."""
        return False

    def compresses(self, shape: tuple[int, ...]) -> bool:
        """False if an array of this shape is sent uncompressed."""
        return True


def encoder_of(codec: Any) -> _core.Encoder:
    """Returns the codec's encoder in the compiled core.

    Raises InvalidArgument for anything but a codec, and for a codec that does not encode one rank's array by itself.
    """
    encoder = getattr(codec, "core", None)
    if not isinstance(encoder, _core.Encoder):
        raise InvalidArgument(f"got codec {codec!r}, wanted one of pycoll.codec, pycoll.Int8() for example")
    return encoder


U32, U64 = (1 << 32) - 1, (1 << 64) - 1  # the largest numbers that the core takes
