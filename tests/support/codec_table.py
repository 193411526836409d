"""Codecs that tests go through, with what the header of their wires says."""

import struct

import numpy as np

from pycoll.codec import Cast, Chain, Elias, Fp8, Identity, Int2, Int4, Int8, RandomK, Sign, TileTopK, TopK

F = np.float32
HEADER = struct.Struct("<IBBBBQQII")  # magic, version, codec, format, reserved, count, bytes, parameter, check
MAGIC = 0x57594350

# name: codec, number of the codec and of the format in the header, its last parameter
DENSE = {
    "identity": (Identity(), 0, 0, 0),
    "bf16": (Cast("bf16"), 1, 2, 0),
    "fp16": (Cast("fp16"), 1, 1, 0),
    "int8": (Int8(), 2, 3, 256),
    "int8-stochastic": (Int8(block=64, rounding="stochastic", seed=3), 2, 3, 64),
    "int4": (Int4(), 3, 4, 128),
    "int4-stochastic": (Int4(block=32, rounding="stochastic"), 3, 4, 32),
    "e4m3": (Fp8(), 4, 5, 128),
    "e5m2": (Fp8("e5m2", block=4096), 4, 6, 4096),
    "sign": (Sign(), 5, 7, 256),
}
SPARSE = {
    "topk-exact": (TopK(0.05, exact=True), 0),
    "topk-near": (TopK(0.05), 0),
    "topk-k": (TopK(k=7, exact=True), 0),
    "topk-bf16": (TopK(0.05, values="bf16"), 2),
    "topk-fp16": (Chain(TopK(0.05), Cast("fp16")), 1),
    "topk-int8": (Chain(TopK(0.05), Int8()), 3),
    "topk-int4": (TopK(0.05, values="int4"), 4),
}
RANDOM = {"randomk": RandomK(0.05, seed=9), "randomk-k": RandomK(k=7)}
TILED = {
    "int2": (Int2(), 8, 2, 128),
    "elias": (Elias(), 10, 0, 256),
    "elias-half": (Elias(0.5), 10, 0, 64),
    "tiles": (TileTopK(0.03), 9, 2, 4096 << 16 | 123),
    "tiles-bitmap-int4": (TileTopK(k=20, tile=64, values="int4"), 9, 4, 64 << 16 | 20),
    "tiles-bf16": (TileTopK(0.002, values="bf16"), 9, 16, 4096 << 16 | 8),
}
CODECS = {name: row[0] for name, row in (DENSE | SPARSE | TILED).items()} | RANDOM
# Nothing is rounded away that the residual does not hold to the bit.
EXACT = ["identity", "bf16", "fp16", "topk-exact", "topk-near", "topk-k", "topk-bf16", "topk-fp16", *RANDOM]
EXACT += ["tiles-bf16"]


def normal(count, seed=0):
    return np.random.default_rng([seed, count]).standard_normal(count).astype(F)


def bits(x):
    return np.ascontiguousarray(x).view(np.uint32)


def same_bits(x, y):
    return np.array_equal(bits(x), bits(y))
