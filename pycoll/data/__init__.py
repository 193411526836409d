"""Divides samples among ranks: shards of a data set, and batches that all ranks iterate over in lockstep."""

from .batches import Batches
from .shards import by_hash, by_index, by_size, measured_speeds, scale

__all__ = ["Batches", "by_hash", "by_index", "by_size", "measured_speeds", "scale"]
