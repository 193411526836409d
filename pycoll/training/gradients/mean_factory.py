"""Chooses how a bucket is averaged, by the properties of its codec."""

from __future__ import annotations

from .low_rank_mean import LowRankMean
from .mean import CompressedMean
from .overlap import BucketOverlap
from .reducer import Reducer
from .rotated_mean import RotatedMean
from .store import View


def mean_for(reducer: Reducer, view: View, overlap: BucketOverlap, number: int) -> CompressedMean:
    """Returns the mean that suits the reducer's codec. number: the bucket's index."""
    codec = reducer.compression.codec if reducer.compression else None
    if codec and codec.has_encoded_factors:
        return LowRankMean(reducer, view, overlap)
    return (RotatedMean if codec and codec.wants_rotation else CompressedMean)(reducer, view, overlap, number)
