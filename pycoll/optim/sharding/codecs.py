"""The codecs of sharded training: one for gradients, which are reduce-scattered, and one for gathered weights."""

from __future__ import annotations

from typing import Any

from ...errors import InvalidArgument
from ..compression import Compression, compression_of


def shard_compression(who: str, rank: int, argument: str, codec: Any) -> Compression | None:
    """What an argument that names a codec means. Raises InvalidArgument unless chunks can travel by it."""
    got = f"{who}: rank {rank} got {argument}={codec!r}"
    try:
        how = compression_of(codec)
    except InvalidArgument as error:
        raise InvalidArgument(f"{who}: rank {rank} got an invalid {argument}: {error}") from None
    if how and not how.codec.encodes_alone:
        raise InvalidArgument(
            f"{got}, wanted a codec that encodes an array by itself: any but PowerSGD and SharedScale"
        )
    if how and (how.momentum or how.clip_norm):
        raise InvalidArgument(f"{got}, wanted a Compression without momentum and clip_norm, which need whole gradients")
    return how


def check_keeps_weights(who: str, rank: int, how: Compression | None) -> None:
    """Raises InvalidArgument for a codec that would leave nothing of most weights."""
    if how and not how.codec.keeps_every_element:
        raise InvalidArgument(
            f"{who}: rank {rank} got weight_codec={how.codec!r}, wanted one that rounds every weight: Int8, Int4, Fp8, "
            "Cast or Identity"
        )


def block_of(how: Compression | None) -> int:
    """Elements that share a scale. Parameters begin at multiples of it, or a large one would round a small one away."""
    return int(getattr(how.codec, "block", 1)) if how else 1
