"""Codecs compress the data that an allreduce sends. A codec's parameters must be the same on all ranks.

    comm.allreduce(x, codec=pycoll.Int8())
    pycoll.DistributedOptimizer(optimizer, model.named_parameters(), codec=pycoll.Int8())

docs/reference/codecs.md covers NaN, infinities, zeros and which codec to choose; docs/internals/wire.md describes the
wire format.
"""

from .base import Codec
from .codecs import Cast, Chain, Elias, Fp8, Identity, Int2, Int4, Int8, RandomK, SharedScale, Sign, TileTopK, TopK
from .encode import decode, encode, most_bytes
from .parse import parse

__all__ = [
    "Cast",
    "Chain",
    "Codec",
    "Elias",
    "Fp8",
    "Identity",
    "Int2",
    "Int4",
    "Int8",
    "RandomK",
    "SharedScale",
    "Sign",
    "TileTopK",
    "TopK",
    "decode",
    "encode",
    "most_bytes",
    "parse",
]
