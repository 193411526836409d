"""TileTopK and Int2 as users call them; tests/cpp/test_tiles.cc compares their bits with an oracle."""

import pickle

import numpy as np
import pytest
from support.codec_table import HEADER, F, normal, same_bits

from pycoll import Feedback, Int2, InvalidArgument, TileTopK, TransportError, Warmup, loopback
from pycoll.codec import decode, encode, most_bytes


@pytest.mark.parametrize("ratio", [0.002, 0.03, 0.25, 0.5])
def test_each_tile_sends_its_largest_as_the_means_of_two_classes(ratio):
    x = normal(3 * 4096).reshape(3, 4096) * F([[1], [1e-6], [1e6]])
    k = round(ratio * 4096)
    for tile, got in zip(x, decode(encode(x, TileTopK(ratio))).reshape(x.shape), strict=True):
        chosen = np.sort(np.argsort(-np.abs(tile), kind="stable")[:k])
        assert np.array_equal(np.flatnonzero(got), chosen)
        sizes = np.abs(tile[chosen]).astype(np.float64)
        high = sizes > sizes.mean()
        means = np.where(high, sizes[high].mean(), sizes[~high].mean())
        assert np.allclose(got[chosen], np.sign(tile[chosen]) * means, rtol=2**-8 + k * 2**-24, atol=0)


def test_an_entry_of_64_in_4096_takes_ten_bits_and_a_half():
    assert 8 * (most_bytes(TileTopK(k=64), 100 * 4096) - HEADER.size) == 100 * 64 * 10.5


@pytest.mark.parametrize("values", ["int2", "int4", "int8", "bf16", "fp32"])
def test_zeros_stay_zeros(values):
    x, residual = np.zeros((64, 128), F), np.zeros(64 * 128, F)
    x[3] = normal(128)
    got = decode(encode(x, TileTopK(0.1, values=values), residual=residual))
    assert got[x.ravel() != 0].any()
    assert not got[x.ravel() == 0].any() and not residual[x.ravel() == 0].any()


def test_int2_is_near_the_best_quantizer_of_four_levels():
    """That of Lloyd and Max leaves 0.1175 of the variance of normal numbers, and 0.1762 of Laplace's."""
    random = np.random.default_rng(1)
    for x, best in ((random.normal(size=100_000), 0.1175), (random.laplace(size=100_000), 0.1762)):
        assert ((decode(encode(x.astype(F), Int2())) - x) ** 2).mean() <= best * x.var()


def test_a_count_that_the_bytes_cannot_hold_gets_no_memory():
    wire = encode(normal(70_000), TileTopK(k=1))
    assert decode(wire).size == 70_000
    wire[8:16] = np.array([1 << 40], "<u8").view(np.uint8)
    with pytest.raises(TransportError, match="claims 1099511627776 elements"):
        decode(wire)


def test_a_schedule_keeps_the_other_parameters():
    codec = pickle.loads(pickle.dumps(TileTopK(Warmup(0.03, steps=2), tile=256, values="int4")))
    assert [codec.at(step) for step in (0, 99)] == [TileTopK(ratio, 256, "int4") for ratio in (0.25, 0.03)]


@pytest.mark.parametrize(
    ("words", "call"),
    [
        ("TileTopK: wanted either a ratio above 0 or k", lambda: TileTopK()),
        ("TileTopK: wanted either a ratio or k", lambda: TileTopK(Warmup(0.1, 1), k=3)),
        ("ratio is 2", lambda: TileTopK(2)),
        ("tile is 100, wanted a power of two from 64 to 4096", lambda: TileTopK(0.1, tile=100)),
        ("tile is 8192", lambda: TileTopK(0.1, tile=8192)),
        ("k is 65, wanted at most the 64 elements", lambda: TileTopK(k=65, tile=64)),
        ("values is 'int3'", lambda: TileTopK(0.1, values="int3")),
        ("follows a schedule", lambda: encode(normal(9), TileTopK(Warmup(0.1, 1)))),
        ("int2: block is 16", lambda: Int2(16)),
    ],
)
def test_bad_input_is_named(words, call):
    with pytest.raises(InvalidArgument, match=words):
        call()


@pytest.mark.parametrize("codec", [TileTopK(0.03), TileTopK(0.5, 64, "fp32")], ids=["one shot", "through owners"])
def test_an_allreduce_adds_the_payloads_of_all_ranks(codec):
    ranks, count = 3, 10_001
    total, kept = np.zeros(count, F), [np.zeros(count, F) for _ in range(ranks)]
    for rank in range(ranks):
        decode(encode(normal(count, rank), codec, residual=kept[rank]), total, add=True)

    def use(comm):
        feedback = Feedback(count)
        assert same_bits(comm.allreduce(normal(count, comm.rank), "avg", codec=codec, feedback=feedback), total / F(3))
        assert same_bits(feedback.residual, kept[comm.rank])
        return feedback.report

    report = loopback.run(ranks, use, timeout=60)[0]
    if codec.values == "int2":
        assert (report["sent"], report["kept"]) == (2 * 123 + 54, np.count_nonzero(total))
        assert report["wire_bytes"] == 2 * most_bytes(codec, count)
