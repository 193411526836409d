"""Codecs without ranks: what encode() and decode() keep of numbers, and what they refuse."""

import pickle

import numpy as np
import pytest
from support.codec_table import CODECS, DENSE, EXACT, RANDOM, SPARSE, F, normal, same_bits

import pycoll
from pycoll import InvalidArgument
from pycoll.codec import (
    Cast,
    Chain,
    Fp8,
    Identity,
    Int4,
    Int8,
    RandomK,
    SharedScale,
    Sign,
    TopK,
    decode,
    encode,
    most_bytes,
    parse,
)

NAN = float("nan")
COUNTS = [0, 1, 31, 255, 257, 1000, 70001]


def scales(x, block, top):
    """Of each element: what one step of its block's grid is worth."""
    largest = [np.abs(x[begin : begin + block]).max() for begin in range(0, x.size, block)]
    return np.repeat(np.array(largest, np.float64) / top, block)[: x.size]


def bound(name, x):
    """How far a decoded element may be from x: half a step, or one if it is chosen at random. The grid's position is
    computed with two roundings of at most 2^-24 each of at most `top` steps, and the product is rounded once more."""
    magnitude = np.abs(x).astype(np.float64)
    match name:
        case "identity":
            return 0 * magnitude
        case "bf16":
            return magnitude * 2**-8
        case "fp16":
            return np.maximum(magnitude * 2**-11, 2**-25)
        case "int8":
            return scales(x, 256, 127) * (0.5 + 3 * 127 * 2**-24)
        case "int8-stochastic":
            return scales(x, 64, 127) * (1 + 3 * 127 * 2**-24)
        case "int4":
            return scales(x, 128, 7) * (0.5 + 3 * 7 * 2**-24)
        case "int4-stochastic":
            return scales(x, 32, 7) * (1 + 3 * 7 * 2**-24)
        case "e4m3":  # 4 significant bits; below 2^-6 steps of 2^-9
            return np.maximum(magnitude * 2**-4, scales(x, 128, 448) * 2**-10) * (1 + 2**-20)
        case "e5m2":
            return np.maximum(magnitude * 2**-3, scales(x, 4096, 57344) * 2**-17) * (1 + 2**-20)
    raise AssertionError(name)


@pytest.mark.parametrize("count", COUNTS)
@pytest.mark.parametrize("name", CODECS)
def test_round_trip(name, count):
    codec, x = CODECS[name], normal(count)
    before = x.copy()
    wire = encode(x, codec)
    assert wire.dtype == np.uint8 and wire.ndim == 1
    assert same_bits(x, before), "encode changed its input"
    got = decode(wire)
    assert got.dtype == F and got.shape == (count,)
    acc = np.ones(count, F)
    assert decode(wire, acc, add=True) is acc
    assert same_bits(acc, (got + F(1)).astype(F))
    assert np.array_equal(encode(x.copy(), codec), wire), "the same input gave other bytes"
    residual = np.zeros(count, F)
    assert np.array_equal(encode(x, codec, residual=residual), wire), "a residual of zero changed what is sent"


@pytest.mark.parametrize("count", [1, 257, 1000, 70001])
@pytest.mark.parametrize("name", [name for name in DENSE if name != "sign"])
def test_error_is_within_half_a_step(name, count):
    for spread in (1, 1e-6, 1e20 if name != "fp16" else 100):
        x = normal(count) * F(spread)
        error = np.abs(decode(encode(x, CODECS[name])).astype(np.float64) - x)
        assert (error <= bound(name, x)).all(), f"{name}: worst {(error - bound(name, x)).max()} above its bound"


def test_sign_is_the_mean_magnitude():
    x = normal(1000)
    got = decode(encode(x, Sign(block=64)))
    assert np.array_equal(np.signbit(got), np.signbit(x))
    for begin in range(0, 1000, 64):
        part, wanted = got[begin : begin + 64], np.abs(x[begin : begin + 64].astype(np.float64)).mean()
        assert len(set(np.abs(part).tolist())) == 1
        assert abs(abs(part[0]) - wanted) <= wanted * 64 * 2**-24  # at most 63 additions and a division round


@pytest.mark.parametrize("name", SPARSE)
def test_topk_keeps_the_largest(name):
    codec, format = SPARSE[name]
    x = normal(70001)
    got = decode(encode(x, codec))
    wanted = codec.k or round(codec.ratio * x.size)
    sent = np.flatnonzero(got)
    assert sent.size == wanted if codec.exact else 3 * wanted // 4 <= sent.size + (format in (3, 4)) * sent.size
    assert sent.size <= wanted
    if format in (0, 1, 2):  # integers may round the smallest to zero
        least = np.abs(x[sent]).min()
        rest = np.delete(x, sent)
        assert np.abs(rest).max() <= least
    if format == 0:
        assert same_bits(got[sent], x[sent])


def test_topk_takes_the_lower_index_of_equals():
    x = np.full(1000, -2, F)
    assert np.array_equal(np.flatnonzero(decode(encode(x, TopK(k=10, exact=True)))), np.arange(10))


@pytest.mark.parametrize("count", [0, 1, 257, 70001])
@pytest.mark.parametrize("name", EXACT)
def test_what_is_not_sent_is_kept_to_the_bit(name, count):
    x, residual = normal(count), normal(count, 1)
    meant = x + residual
    sent = decode(encode(x, CODECS[name], residual=residual))
    assert same_bits(sent + residual, meant)


@pytest.mark.parametrize("count", [1, 257, 70001])
@pytest.mark.parametrize("name", [name for name in CODECS if name not in EXACT])
def test_what_is_not_sent_is_kept_but_for_one_rounding(name, count):
    x, residual = normal(count), normal(count, 1)
    meant = x + residual
    sent = decode(encode(x, CODECS[name], residual=residual))
    lost = np.abs(sent.astype(np.float64) + residual - meant)
    assert (lost <= np.abs(residual) * 2**-24).all()


def test_feedback_sends_all_in_the_end():
    """With a constant input, what was sent after n steps is n times the input but for one residual."""
    x, residual, total = normal(1000), np.zeros(1000, F), np.zeros(1000)
    for _ in range(50):
        total += decode(encode(x, TopK(0.1, exact=True), residual=residual))
    assert np.allclose(total + residual, 50 * x.astype(np.float64), rtol=0, atol=50 * 50 * 4 * 2**-24)
    assert np.abs(residual).max() < 20 * np.abs(x).max()


def test_random_numbers_follow_from_seed_step_stream_and_index():
    x = normal(4096)

    def wire(seed=1, **moment):
        return encode(x, Int4(rounding="stochastic", seed=seed), **moment).tobytes()

    first = wire()
    assert wire() == first == wire(step=0, stream=0, index=0)
    others = [wire(seed=2), wire(step=1), wire(stream=1), wire(index=4096)]
    assert len({first, *others}) == 5
    # A part is rounded as it is inside the whole: the index of its first element says where it was.
    codec = Int4(rounding="stochastic", seed=1)
    whole, half = decode(encode(x, codec)), decode(encode(x[2048:], codec, index=2048))
    assert same_bits(whole[2048:], half)


def test_stochastic_rounding_is_right_on_average():
    x = np.linspace(-1, 1, 256, dtype=F)
    codec = Int4(block=256, rounding="stochastic")
    steps = 400
    mean = sum(decode(encode(x, codec, step=step)).astype(np.float64) for step in range(steps)) / steps
    # A step of 1/7 with a probability p: standard deviation at most 1/14; six of the mean's.
    assert np.abs(mean - x).max() < 6 / 14 / np.sqrt(steps)


def test_randomk_chooses_by_seed_and_step_one_of_each_stratum():
    x = normal(1000) + F(10)
    chosen = [np.flatnonzero(decode(encode(x, RandomK(k=10, seed=4), step=step))) for step in (0, 1)]
    assert all(np.array_equal(index // 100, np.arange(10)) for index in chosen)
    assert not np.array_equal(*chosen)
    assert np.array_equal(chosen[0], np.flatnonzero(decode(encode(-x, RandomK(k=10, seed=4), step=0, stream=5))))


@pytest.mark.parametrize("name", CODECS)
def test_what_is_no_number_is_seen(name):
    codec = CODECS[name]
    for bad in (NAN, np.inf, -np.inf):
        x, residual = normal(1000), np.zeros(1000, F)
        x[617] = bad
        got = decode(encode(x, codec, residual=residual))
        if name not in RANDOM:  # which element is sent does not depend on its value; the allreduce sees to it
            assert not np.isfinite(got[617])
            assert np.isfinite(residual).all(), "it would be sent again and again"
    zero, residual = np.zeros(1000, F), np.zeros(1000, F)
    assert not decode(encode(zero, codec, residual=residual)).any() and not residual.any()
    tiny = np.full(1000, 1e-42, F)
    assert np.isfinite(decode(encode(tiny, codec))).all()


@pytest.mark.parametrize("codec", [*CODECS.values(), pycoll.PowerSGD(2), pycoll.TopK(pycoll.Warmup(0.1, 10))], ids=str)
def test_codecs_travel(codec):
    copy = pickle.loads(pickle.dumps(codec))
    assert copy == codec and repr(copy) == repr(codec)


@pytest.mark.parametrize("name", CODECS)
def test_torch_tensors_give_the_same_bytes(name):
    torch = pytest.importorskip("torch")
    x, residual = normal(1000), normal(1000, 1)
    tensor, kept = torch.from_numpy(x.copy()).reshape(10, 100), torch.from_numpy(residual.copy())
    wire = encode(x, CODECS[name], residual=residual)
    assert np.array_equal(encode(tensor, CODECS[name], residual=kept), wire)
    assert same_bits(kept.numpy(), residual)
    out = torch.zeros(20, 50)
    assert decode(torch.from_numpy(wire.copy()), out) is out
    assert same_bits(out.numpy().reshape(-1), decode(wire))


# ---- What is refused: words of the sentence, the call

X = np.zeros(6, F)
LOCAL = [
    ("x is an array of f64, wanted f32", lambda: encode(np.zeros(6), Int8())),
    ("x is an array of f16", lambda: encode(np.zeros(6, np.float16), Int8())),
    ("non-contiguous", lambda: encode(np.zeros(12, F)[::2], Int8())),
    ("non-contiguous", lambda: encode(np.zeros((2, 3), F).T, Int8())),
    ("residual of 5 elements for an array of 6", lambda: encode(X, Int8(), residual=np.zeros(5, F))),
    ("residual is an array of f64", lambda: encode(X, Int8(), residual=np.zeros(6))),
    ("wire is an array of f32, wanted u8", lambda: encode(X, Int8(), wire=np.zeros(100, F))),
    ("got a list", lambda: encode([1.0, 2.0], Int8())),
    ("got a NoneType", lambda: encode(None, Int8())),
    ("got codec 8, wanted one of pycoll.codec", lambda: encode(X, 8)),
    ("got codec None", lambda: encode(X, None)),
    ("SharedScale", lambda: encode(X, SharedScale())),
    ("its factors are made by all ranks", lambda: encode(X, pycoll.PowerSGD(2))),
    ("its ratio follows a schedule", lambda: encode(X, TopK(pycoll.Warmup(0.01, 5)))),
    ("add=True needs an out array", lambda: decode(encode(X, Int8()), add=True)),
    ("out is an array of f64", lambda: decode(encode(X, Int8()), np.zeros(6))),
    ("got a NoneType", lambda: decode(None)),
    ("got a list", lambda: decode([1, 2, 3])),
    ("step is -1", lambda: encode(X, Int8(), step=-1)),
    ("to is 'f32', wanted bf16 or fp16", lambda: Cast("f32")),
    ("to is ['bf16']", lambda: Cast(["bf16"])),
    ("block is 100, wanted a power of two", lambda: Int8(block=100)),
    ("block is 16, wanted a power of two from 32 to 4096", lambda: Int4(block=16)),
    ("block is 8192", lambda: Sign(block=8192)),
    ("block is 0", lambda: Fp8(block=0)),
    ("block is 256.0, wanted a whole number", lambda: Int8(block=256.0)),
    ("block is True", lambda: Int8(block=True)),
    ("block is 18446744073709551616", lambda: Int8(block=1 << 64)),
    ("block is 4294967296", lambda: Int8(block=1 << 32)),
    ("rounding is 'up', wanted nearest or stochastic", lambda: Int8(rounding="up")),
    ("seed is -1", lambda: Int8(seed=-1)),
    ("format is 'e3m4', wanted e4m3 or e5m2", lambda: Fp8("e3m4")),
    ("TopK: wanted either a ratio", lambda: TopK()),
    ("TopK: wanted either a ratio", lambda: TopK(0)),
    ("TopK: wanted either a ratio", lambda: TopK(0.1, k=3)),
    ("ratio is 1.5", lambda: TopK(1.5)),
    ("ratio is -0.1", lambda: TopK(-0.1)),
    ("ratio is nan", lambda: TopK(NAN)),
    ("ratio is '1%'", lambda: TopK("1%")),
    ("ratio is True", lambda: TopK(True)),
    ("k is -1", lambda: TopK(k=-1)),
    ("k is 2.5", lambda: TopK(k=2.5)),
    ("values is 'fp8', wanted fp32", lambda: TopK(0.1, values="fp8")),
    ("values is 'fp8', wanted fp32", lambda: TopK(pycoll.Warmup(0.01, 5), values="fp8")),
    ("a schedule and k", lambda: TopK(pycoll.Warmup(0.01, 5), k=5)),
    ("RandomK: wanted either a ratio", lambda: RandomK()),
    ("ratio is inf", lambda: RandomK(float("inf"))),
    ("RandomK: ratio is Warmup", lambda: RandomK(pycoll.Warmup(0.01, 5))),
    ("bits", lambda: SharedScale(bits=12)),
    ("SharedScale", lambda: SharedScale(block=-2)),
    ("rank is 0", lambda: pycoll.PowerSGD(0)),
    ("the first codec is Int8", lambda: Chain(Int8(), Int8())),
    ("the second codec is TopK", lambda: Chain(TopK(0.1), TopK(0.1))),
    ("the second codec is Int8(block=64", lambda: Chain(TopK(0.1), Int8(64))),
    ("the second codec is 'int8'", lambda: Chain(TopK(0.1), "int8")),
    ("the second codec is []", lambda: Chain(TopK(0.1), [])),
    ("dtype is 'f16', wanted fp32 or bf16", lambda: pycoll.Feedback(X, dtype="f16")),
    ("got a residual of f64", lambda: pycoll.Feedback(residual=np.zeros(6))),
    ("Feedback: like is -1", lambda: pycoll.Feedback(-1)),
    ("Feedback: like is []", lambda: pycoll.Feedback([])),
    ("ratios are 0", lambda: pycoll.Warmup(0, 5)),
    ("steps is 0", lambda: pycoll.Warmup(0.01, 0)),
    ("ratios are 0.01 and [2.0]", lambda: pycoll.Warmup(0.01, 5, [2.0])),
    ('codec is "topk"', lambda: parse("topk")),
    ('codec is "int8:3"', lambda: parse("int8:3")),
    ('codec is "zip"', lambda: parse("zip")),
    ("ratio is 2.0", lambda: parse("topk:2")),
    ("values is 'int3'", lambda: parse("topk:0.1+int3")),
    ('codec is "randomk:0.1+int8"', lambda: parse("randomk:0.1+int8")),
    ('codec is "powersgd:1.5"', lambda: parse("powersgd:1.5")),
]


@pytest.mark.parametrize(("words", "call"), LOCAL, ids=[f"{i}-{words[:30]}" for i, (words, _) in enumerate(LOCAL)])
def test_bad_input_is_named(words, call):
    with pytest.raises(InvalidArgument) as raised:
        call()
    assert words in str(raised.value)
    assert "\n" not in str(raised.value)


def test_names_of_the_command_line():
    wanted = {
        "f32": Identity(),
        "bf16": Cast(),
        "fp16": Cast("fp16"),
        "int8": Int8(),
        "int4": Int4(),
        "int2": pycoll.Int2(),
        "elias": pycoll.Elias(2),
        "elias:1.5": pycoll.Elias(1.5),
        "fp8": Fp8(),
        "e5m2": Fp8("e5m2"),
        "sign": Sign(),
        "shared": SharedScale(),
        "topk:0.01": TopK(0.01),
        "topk:0.01+int8": Chain(TopK(0.01), Int8()),
        "tiles:3%": pycoll.TileTopK(0.03),
        "tiles:0.03+int4": pycoll.TileTopK(0.03, values="int4"),
        "randomk:0.5": RandomK(0.5),
        "powersgd:2": pycoll.PowerSGD(2),
        "none": None,
    }
    assert {text: parse(text) for text in wanted} == wanted


def test_warmup():
    ratios = [pycoll.Warmup(0.01, 2).at(step) for step in range(8)]
    assert ratios == [0.25, 0.25, 0.0625, 0.0625, 0.015625, 0.015625, 0.01, 0.01]
    assert TopK(pycoll.Warmup(0.1, 1), exact=True, values="bf16").at(0) == TopK(0.25, exact=True, values="bf16")
    assert TopK(0.1).at(5) == TopK(0.1)


def test_memory_for_the_wire_can_be_given():
    x, codec = normal(300), TopK(0.05)
    memory = np.full(most_bytes(codec, 300) + 7, 99, np.uint8)
    wire = encode(x, codec, wire=memory)
    assert np.shares_memory(wire, memory) and np.array_equal(wire, encode(x, codec))
    assert (memory[most_bytes(codec, 300) :] == 99).all()
    with pytest.raises(InvalidArgument, match="bytes for the wire, wanted"):
        encode(x, codec, wire=memory[: most_bytes(codec, 300) - 1])
