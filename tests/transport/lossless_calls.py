"""Makes the same drawn calls with and without lossless compression, and compares the bits of their results."""

import sys

import ml_dtypes
import numpy as np

import pycoll

FLOATS = [np.float16, ml_dtypes.bfloat16, np.float32, np.float64]
OTHERS = [np.bool_, np.uint8, np.int8, np.int16, np.int32, np.int64, np.complex64, np.complex128]


def drawn(rng, dtype, count):
    values = rng.normal(size=count) * (rng.random(count) < rng.choice([0.02, 0.5, 1, 1]))
    values[rng.integers(count) : rng.integers(count)] = 0
    if dtype not in FLOATS:
        return np.abs(values * 5).astype(dtype)
    x = values.astype(dtype)
    bits, mantissa = x.view(f"u{x.itemsize}"), 1 << ml_dtypes.finfo(dtype).nmant
    sign, payload = 1 << (8 * x.itemsize - 1), int(rng.integers(1, mantissa))
    # These are -0, subnormals, infinity, and NaNs with a payload.
    special = [sign, 1, sign | payload, sign - mantissa, sign - mantissa + payload, 2 * sign - payload]
    bits[rng.integers(count, size=count // 50)] = rng.choice(np.array(special, bits.dtype), count // 50)
    return x


def results(comm, x):
    op = "max" if x.dtype == bool else "sum"
    yield from (comm.allreduce(x.copy(), op=op, algo=algo) for algo in (None, "ring", "tree"))
    yield comm.reduce_scatter(x, op=op)
    yield from (comm.allgather(x), comm.alltoall(x), comm.broadcast(x.copy(), 1))
    yield comm.broadcast_object(("odd", x.tobytes()))[1]
    sent = comm.send(x, (comm.rank + 1) % comm.size, wait=False)
    comm.recv(received := np.empty_like(x), (comm.rank - 1) % comm.size)
    sent.wait()
    yield received


with pycoll.init(transport=sys.argv[1]) as compressed, compressed.dup() as plain:
    plain._traced_group.compression.set_mode("off")
    before = plain.stats()["saved_bytes"]
    for seed, dtype in enumerate(3 * FLOATS + 2 * OTHERS):
        count = plain.size * (400_001 if seed == 2 else int(2 ** np.random.default_rng(seed).uniform(4, 16)) | 1)
        x = drawn(np.random.default_rng([seed, plain.rank]), dtype, count)
        wanted, got = ([np.asarray(each).tobytes() for each in results(comm, x)] for comm in (plain, compressed))
        assert got == wanted, (seed, dtype, count)
    stats = compressed.stats()
    assert stats["wire_bytes"] / 10 < stats["saved_bytes"] < stats["wire_bytes"], stats
    assert (
        plain.stats()["saved_bytes"] == before and compressed.metrics()["saved_bytes"] == stats["saved_bytes"] + before
    )
