"""The bound on a quantizer's residual and Elias's share of it, in the kernels and through each kind of collective."""

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal
from support.feedback_rule import COUNTS, QUANTIZERS, arrays, bounded, encoded, group_of
from support.launch import run_group
from support.sum_order import regrouped

import pycoll
from pycoll import _core, loopback
from pycoll.codec import decode, encode


@pytest.fixture(params=["scalar", "avx2", "avx512", "neon"])
def instruction_set(request):
    before = _core.simd()
    try:
        _core.select_simd(request.param)
    except pycoll.Error:  # The test then repeats that of the default.
        pass
    yield
    _core.select_simd(before)


@pytest.mark.usefixtures("instruction_set")
@pytest.mark.parametrize("weight", [1, 3])
def test_the_kernels_clear_what_the_rule_says(weight):
    for codec in QUANTIZERS:
        for count in COUNTS:
            x, residual = arrays(count, group_of(codec), weight)
            kept = bounded(x, residual, group_of(codec), 2, weight)
            wire, _, left = encoded(codec, x, residual, (2, 1), weight)
            assert_array_equal(wire, encode(x, codec, residual=kept), f"{codec}, {count}")
            assert_array_equal(left, kept * np.float32(weight))


@pytest.mark.usefixtures("instruction_set")
def test_elias_adds_a_share_and_keeps_the_rest():
    for count in COUNTS:
        x, residual = arrays(count, 4096, 1)
        kept = bounded(x, residual, 4096, 2, 1)
        wire, sent, left = encoded(pycoll.Elias(2), x, residual, (2, 0.25), 1)
        assert_array_equal(wire, encode(x + np.float32(0.25) * kept, "elias:2"))
        assert_array_equal(left, np.where(np.isnan(sent), 0, x + kept - decode(wire)))


def gradient(rank, step, count):
    return np.random.default_rng([rank, step]).standard_normal(count, np.float32)


def check_collective(comm, codec, count, name, **options):
    """Nothing of ordinary gradients is lost, and nothing of a spike's error is added to the next one."""
    feedback, ranks = pycoll.Feedback(count), range(comm.size)
    feedback._set_rule(2, 0.25)

    def mean_of(x):
        mean = getattr(comm, name)(x, op="avg", codec=codec, feedback=feedback, **options)
        return mean if name == "allreduce" else comm.allgather(mean)

    sent = sum(mean_of(gradient(comm.rank, step, count)) for step in range(3))
    owed = sum(gradient(rank, step, count) for rank in ranks for step in range(3)) / comm.size
    assert_allclose(sent + comm.allreduce(feedback.residual.copy(), "avg"), owed, atol=1e-5)
    mean_of(1e6 * gradient(comm.rank, 3, count))
    exact = sum(gradient(rank, 4, count) for rank in ranks) / comm.size
    error = np.linalg.norm(mean_of(gradient(comm.rank, 4, count)) - exact) / np.linalg.norm(exact)
    assert error < 1, (codec, count, name, options, error)


@pytest.mark.parametrize(
    "nodes",
    [
        "01",
        *(pytest.param(each, marks=pytest.mark.extended) for each in ("0011", "001")),
        pytest.param("0123", marks=pytest.mark.slow),
    ],
)
def test_partial_sums_are_bounded_too(nodes, tmp_path):
    def body(comm):
        comm = regrouped(comm, tmp_path / "group", nodes=nodes)
        for count in 1000 * comm.size, 70_000 * comm.size:
            for codec in "int8", "elias:2":
                check_collective(comm, codec, count, "allreduce")
                check_collective(comm, codec, count, "reduce_scatter")
            check_collective(comm, pycoll.SharedScale(8), count, "allreduce")

    run_group(len(nodes), body)


@pytest.mark.extended
def test_so_are_those_that_many_ranks_encode_again():
    loopback.run(18, lambda comm: check_collective(comm, "int4", 18 * 2048, "allreduce", intra_node=True), timeout=60)


def test_a_direct_call_adds_all_of_its_residual():
    def body(comm):
        feedback = pycoll.Feedback(residual=np.ones(4096, np.float32))
        total = comm.allreduce(np.zeros(4096, np.float32), codec="int8", feedback=feedback, intra_node=True)
        assert_allclose(total, 2, rtol=1e-6)

    loopback.run(2, body)
