"""What error reset sends in a step, for torch and for Keras."""

from __future__ import annotations

import dataclasses
from typing import Any

from ..codec import Codec, TileTopK
from ..codec.feedback import Feedback
from ..comm import Communicator
from ..errors import InvalidArgument
from .compression import Compression

# A step sends from one of so many fragments, at as many times the ratio. Positions then take fewer bits, and the
# buffers of the exchange are smaller. docs/performance/training.md has the losses.
FRAGMENTS = 4
_RATIO, _MOST_PEERS = 0.135, 3  # A rank sends its entries to all peers, so up to four ranks send 50 times fewer bytes.


def fragment_of(tensor: Any, step: int) -> Any:
    """A fragment has a share of each tensor's rows, so that all are of about the same size."""
    rows, fragment = tensor if tensor.ndim else tensor[None], step % FRAGMENTS
    return rows[len(rows) * fragment // FRAGMENTS : len(rows) * (fragment + 1) // FRAGMENTS]


def checked_codec(who: str, codec: Any, how: Compression | None) -> Codec | None:
    """The codec of `how`, which the argument `codec` has become. Raises InvalidArgument if it does not suit."""
    if isinstance(codec, Compression) or (how and how.codec.needs_matrices):
        raise InvalidArgument(f"{who}: codec is {codec!r}, but error_reset wants one of pycoll.codec except PowerSGD")
    return how.codec if how else None


def codec_of_fragment(codec: Codec) -> Codec:
    """A sparse codec's ratio is the share of the whole model that a step sends."""
    ratio = getattr(codec, "ratio", 0)
    if not (codec.is_sparse and ratio and dataclasses.is_dataclass(codec)):
        return codec
    return dataclasses.replace(codec, ratio=min(1.0, FRAGMENTS * ratio))


def start_mean(comm: Communicator, changes: Any, codec: Codec | None, feedback: Feedback, step: int) -> Any:
    """Starts to average a fragment's changes in place. codec: by default tiles, at a ratio that suits the ranks."""
    codec = codec or TileTopK(_RATIO / min(max(comm.size - 1, 1), _MOST_PEERS))
    return comm.allreduce(
        changes,
        op="avg",
        codec=codec_of_fragment(codec.at(step)),
        feedback=feedback,
        step=step,
        intra_node=True,  # Otherwise a rank would get a part of its node's error, instead of all of its own.
        wait=False,
    )
