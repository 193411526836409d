"""Chooses how a bucket is averaged, by the properties of its codec."""

from __future__ import annotations

from .compressor import Compressor
from .low_rank_mean import LowRankMean
from .mean import CompressedMean
from .overlap import BucketOverlap
from .rotated_mean import RotatedMean
from .store import View


def mean_for(compressor: Compressor, view: View, overlap: BucketOverlap, number: int) -> CompressedMean:
    """Returns the mean that suits the compressor's codec. number: the bucket's index."""
    codec = compressor.compression.codec if compressor.compression else None
    if codec and codec.has_encoded_factors:
        return LowRankMean(compressor, view, overlap)
    return (RotatedMean if codec and codec.wants_rotation else CompressedMean)(compressor, view, overlap, number)
