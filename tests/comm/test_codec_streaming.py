"""Long calls with a codec: 16-bit floats by segment, any number of threads, and no new memory."""

import itertools
import resource

import ml_dtypes
import numpy as np
import pytest
from support.launch import run_group
from support.sum_order import regrouped

import pycoll
from pycoll import _core

CALLS = "allreduce", "reduce_scatter", "allgather"


@pytest.fixture
def on_hosts(tmp_path):
    def run(nodes, body):
        def rank(comm):
            body(regrouped(comm, tmp_path, nodes=nodes))
            comm.barrier()

        run_group(len(nodes), rank)

    return run


def gradient(comm, count, dtype):
    return np.resize(np.random.default_rng(comm.rank).standard_normal(50_021, np.float32).astype(dtype), count)


def outcome(comm, call, x, codec, *, has_residual=True):
    """The result, and the bytes of the residual."""
    feedback = pycoll.Feedback(np.empty(len(x), np.float32))
    feedback.residual[:] = 0.01
    options = {"op": "avg"} if call != "allgather" else {}
    result = getattr(comm, call)(x.copy(), codec=codec, step=1, feedback=feedback if has_residual else None, **options)
    return result, feedback.residual.tobytes()


@pytest.mark.parametrize("nodes", ["01", "000111", "0102"])
def test_16_bit_floats_get_the_rounded_result_of_float32(on_hosts, nodes):
    def body(comm):
        codecs = pycoll.Int4(rounding="stochastic"), "elias:2", "topk:0.1"
        dtypes = itertools.cycle([ml_dtypes.bfloat16, np.float16])
        for (call, codec), dtype in zip(itertools.product(CALLS, codecs), dtypes, strict=False):
            x = gradient(comm, 70_001 * (1 if call == "allgather" else comm.size), dtype)
            half, wide = (outcome(comm, call, y, codec, has_residual=comm.rank != 1) for y in (x, x.astype(np.float32)))
            assert half[0].tobytes() == wide[0].astype(dtype).tobytes() and half[1] == wide[1], (call, codec)

    on_hosts(nodes, body)


@pytest.mark.parametrize("nodes", ["01", "012"])
@pytest.mark.extended
def test_ranks_may_differ_in_their_threads(on_hosts, nodes):
    """The arrays are so long that the pipelines use their buffers a second time."""

    def body(comm):
        for call, (codec, dtype) in itertools.product(CALLS, [("int8", ml_dtypes.bfloat16), ("elias:2", np.float32)]):
            x, outcomes = gradient(comm, 9_000_006 // (comm.size if call == "allgather" else 1), dtype), []
            for threads in 1, 3 - comm.rank:
                _core.set_codec_threads(threads)
                result, residual = outcome(comm, call, x, codec)
                outcomes.append(hash((result.tobytes(), residual)))
            exact = getattr(comm, call)(x.astype(np.float32)) / (1 if call == "allgather" else comm.size)
            assert abs(result.astype(np.float32) - exact).max() < (0.1 if codec == "int8" else 2), (call, codec)
            assert outcomes[0] == outcomes[1], (call, codec)

    on_hosts(nodes, body)


@pytest.mark.parametrize("order", [(0, 1, 2), (2, 0, 1), (0, 2)], ids=str)
def test_a_list_is_one_array_whether_or_not_its_parts_touch(order):
    def body(comm):
        parts = np.split(gradient(comm, 30_000, np.float32), 3)
        chosen, middle = [parts[i] for i in order], parts[1].copy()
        wanted = comm.allreduce(np.concatenate(chosen), codec="int8")
        comm.allreduce(chosen, codec="int8")
        assert np.array_equal(np.concatenate(chosen), wanted) and np.array_equal(parts[1], middle) == (1 not in order)

    pycoll.loopback.run(2, body)


@pytest.mark.extended
def test_a_recurring_call_maps_no_new_memory(on_hosts):
    def body(comm):
        x, part = np.zeros(18 << 20, np.float16), np.zeros(18 << 18, np.float16)
        for _ in range(3):
            before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
            comm.allreduce(x, codec="int8")
            comm.reduce_scatter(x, part, codec="int8")
        assert (resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before) * resource.getpagesize() < x.nbytes / 5

    on_hosts("0011", body)
