"""PowerSGD with a budget of bits, in direct calls."""

import pickle
import tracemalloc
from fractions import Fraction

import numpy as np
import pytest
from support.launch import run_group
from support.low_rank import bases_of, rounded_long
from support.sum_order import regrouped

import pycoll
from pycoll import _core, loopback
from pycoll.codec import parse

HALF = pycoll.PowerSGD(bits=0.5)
SHAPES = [(300, 70), (10, 500), (50,), (96, 8, 5, 5), (128, 128), (400, 3)]


def numbers(seed, *shape):
    return np.random.default_rng(seed).standard_normal(shape, np.float32)


def of_rank(seed, rank, rows, columns):
    return numbers(seed, rows, rank) @ numbers(seed + 1000, rank, columns)


def distance(came, wanted):
    return float(np.linalg.norm(came - wanted) / np.linalg.norm(wanted))


def bounded(like):
    feedback = pycoll.Feedback(like)
    feedback._set_rule(2.0, 0.25)
    return feedback


def test_its_name_and_pickle():
    assert parse("LowRank: 0.5") == HALF == pickle.loads(pickle.dumps(HALF))
    assert repr(HALF) == "PowerSGD(bits=0.5, seed=0)" and repr(pycoll.PowerSGD(2)) == "PowerSGD(rank=2, seed=0)"


@pytest.mark.parametrize("name", ["lowrank", "lowrank:0", "lowrank:2.5", "lowrank:nan", "lowrank:-1", "lowrank:x"])
def test_a_bad_budget_is_refused(name):
    with pytest.raises(pycoll.InvalidArgument, match=r"bits|BITS"):
        parse(name)


def test_a_rank_and_a_budget_exclude_each_other():
    with pytest.raises(pycoll.InvalidArgument, match="either a rank or bits"):
        pycoll.PowerSGD(8, bits=0.5)


@pytest.mark.parametrize(
    ("x", "options", "words"),
    [
        (np.ones((64, 64)), {}, "float64"),
        (np.ones((64, 128), np.float32)[:, ::2], {}, "C-contiguous"),
        (np.ones((64, 64), np.float32), {"out": np.ones((32, 128), np.float32)}, "shapes"),
        (np.ones((64, 64), np.float32), {"feedback": pycoll.Feedback(5)}, "residual of 5 elements"),
        (np.ones((64, 64), np.float32), {"op": "max"}, "sum or avg"),
    ],
)
def test_bad_arrays_are_refused(x, options, words):
    with pytest.raises(pycoll.InvalidArgument, match=words):
        loopback.run(1, lambda comm: comm.allreduce(x, codec=HALF, **options))


@pytest.mark.parametrize("rank", [5, 256, 257, 600])
def test_the_last_product_is_exact(rank):
    long = np.concatenate([np.full((rank, 1), 0.999, np.float32), numbers(0, rank, 599) * 1e-9], 1)
    a, b = rounded_long(long).T, bases_of([numbers(1, rank, 600)])[0].T
    assert distance(a[1:], long.T[1:]) < 0.02
    wanted = a.astype(np.float64) @ b.astype(np.float64).T
    assert np.array_equal(a @ b.T, wanted) and np.array_equal(np.cumsum(a * b, 1)[:, -1], wanted.diagonal())
    assert not any((x.copy().view(np.uint32) & 0xFFFF).any() for x in (a, b)), "bfloat16 would round it"
    assert Fraction(float(wanted[1, 1])) == sum(
        Fraction(float(x)) * Fraction(float(y)) for x, y in zip(a[1], b[1], strict=True)
    )


def test_the_basis_is_that_of_gram_schmidt_and_ignores_the_order_of_sums():
    x = numbers(0, 30, 200) + 5 * numbers(1, 1, 200)
    x[:, 7] = 0
    order = np.random.default_rng(0).permutation(200)
    rows, shuffled, few = bases_of([x, x[:, order], x[:3]])
    assert np.allclose(abs(rows), abs(np.linalg.qr(x.T.astype(np.float64))[0].T), atol=2e-3) and not rows[:, 7].any()
    assert np.array_equal(rows[:, order], shuffled) and np.allclose(rows[:3], few, atol=2e-3)


def test_dependent_rows_shrink():
    (rows,) = bases_of([np.concatenate([of_rank(0, 2, 10, 100), np.zeros((1, 100), np.float32)])])
    lengths = np.linalg.svd(rows, compute_uv=False)
    assert np.allclose(lengths[:2], 1, atol=3e-3) and lengths[2] < 0.3


def test_instruction_sets_and_threads_change_no_bit():
    def run(comm):
        given = [numbers(0, 1100, 300) * np.logspace(0, 6, 300, dtype=np.float32), numbers(1, 70, 333).astype("f2")]
        feedback = bounded(given)
        feedback._low_rank_rule = 2
        return [*(comm.allreduce([x.copy() for x in given], codec=HALF, feedback=feedback) for _ in "12")][1]

    def body(_):
        wanted = loopback.run(1, run)[0]
        for simd, threads in ("scalar", 1), (_core.simd(), 3):
            _core.select_simd(simd)
            _core.set_codec_threads(threads)
            assert all(map(np.array_equal, loopback.run(1, run)[0], wanted, strict=True)), simd

    run_group(1, body)


def test_the_kernels_refuse_arrays_of_another_length():
    kernels = _core.LowRank([(64, 64, 5, 0)], 4096, True, 0.0, 0)
    with pytest.raises(pycoll.InvalidArgument, match="got 3 elements"):
        kernels.scale_short(np.zeros(kernels.counts()[3], np.float32), np.zeros(3, np.float32))


@pytest.mark.parametrize("nodes", ["01", "012", "0011", "010"])
@pytest.mark.parametrize("op", ["avg", "sum"])
def test_nothing_is_lost_and_ranks_agree(tmp_path, nodes, op):
    def gradients(rank, step):
        return [numbers(100 * step + 10 * rank + i, *shape) for i, shape in enumerate(SHAPES)]

    def body(comm):
        comm = regrouped(comm, tmp_path / "group", nodes=nodes)
        feedback, total = pycoll.Feedback(gradients(0, 0)), 0
        for step in range(3):
            given = gradients(comm.rank, step)
            out = [np.full_like(each, 7) for each in given] if step == 1 else None
            came = comm.allreduce(given, op, codec="lowrank:0.5", feedback=feedback, out=out)
            assert out is None or all(map(np.array_equal, given, gradients(comm.rank, step), strict=True))
            total += np.concatenate([each.ravel() for each in came]) / (1 if op == "sum" else 1 / comm.size)
        wanted = sum(np.concatenate([x.ravel() for x in gradients(r, s)]) for r in range(comm.size) for s in range(3))
        assert all(np.array_equal(total, each) for each in comm.allgather_object(total))
        # All that is lost is the rounding of the last product's long factor to eight bits.
        assert distance(total + comm.allreduce(feedback.residual.copy()), wanted) < 2**-8

    run_group(len(nodes), body)


@pytest.mark.parametrize("shape", [(768, 256), (256, 768)])
def test_it_keeps_its_budget_and_finds_a_low_rank(shape):
    def run(comm):
        x, feedback = of_rank(comm.rank, 4, *shape), pycoll.Feedback()
        comm.allreduce(x, codec=HALF, feedback=feedback)
        assert 0.45 < 8 * feedback.report["wire_bytes"] / x.size < 0.52
        return x

    assert distance(loopback.run(2, run)[0], of_rank(0, 4, *shape) + of_rank(1, 4, *shape)) < 0.3


def test_matrices_of_very_different_sizes_share_blocks():
    def run(comm):
        wanted = [of_rank(i, 2, 64, 96) * 10.0 ** (-3 * i) for i in range(4)]
        came = comm.allreduce([each.copy() for each in wanted], "avg", codec=HALF)
        assert max(map(distance, came, wanted, strict=True)) < 0.35

    loopback.run(2, run)


@pytest.mark.parametrize("shape", [(1000, 64), (64, 1000)])
@pytest.mark.parametrize("share", [0.1, 0.8])
def test_rows_without_a_gradient_get_none_and_new_rows_get_theirs(shape, share):
    def used(rank, step):
        return np.random.default_rng([rank, step]).random(shape[0]) < share / (1 + rank * 8)

    def run(comm):
        feedback = bounded(shape[0] * shape[1])
        for step in range(4):
            terms = [of_rank(10 * step + rank, 3, *shape) * used(rank, step)[:, None] for rank in range(2)]
            x = comm.allreduce(terms[comm.rank].copy(), codec=HALF, feedback=feedback)
            has_gradient = used(0, step) | used(1, step)
            assert not x[~has_gradient].any() and x[has_gradient].any(1).mean() > 0.8 and (x * sum(terms)).sum() > 0

    loopback.run(2, run)


@pytest.mark.parametrize("bad", [0.0, np.inf, np.nan, 1e6])
def test_a_bad_gradient_leaves_no_trace(bad):
    def run(comm):
        wanted = [of_rank(0, 3, 200, 100), numbers(0, 8, 512)]
        feedback = bounded(wanted)
        first = [numbers(i, *each.shape) * np.float32(bad if comm.rank else bad != 0) for i, each in enumerate(wanted)]
        comm.allreduce(first, "avg", codec=HALF, feedback=feedback)
        assert all(np.isfinite(each).all() == np.isfinite(bad) for each in first)
        assert np.isfinite(feedback.residual).all()
        came = comm.allreduce([each.copy() for each in wanted], "avg", codec=HALF, feedback=feedback)
        assert max(map(distance, came, wanted, strict=True)) < 0.6

    loopback.run(2, run)


def test_ranks_with_different_factors_get_one_result():
    def run(comm):
        feedback = pycoll.Feedback()
        comm.allreduce(numbers(0, 200, 100), codec=HALF, feedback=feedback)
        return comm.allreduce(numbers(comm.rank, 200, 100), codec=HALF, feedback=feedback if comm.rank else None)

    assert np.array_equal(*loopback.run(2, run))


def test_numpy_and_torch_get_one_result():
    torch = pytest.importorskip("torch")

    def run(comm):
        given = [numbers(i + comm.rank, *shape) for i, shape in enumerate(SHAPES)]
        with torch.autocast("cpu"):
            comm.allreduce([torch.from_numpy(x) for x in given] if comm.rank else given, codec=HALF)
        return given

    assert all(map(np.array_equal, *loopback.run(2, run), strict=True))


@pytest.mark.parametrize("shape", [(8192, 1024), (1024, 8192)])
def test_no_temporary_has_a_matrix_s_size(shape):
    def run(comm):
        x = numbers(0, *shape).astype(np.float16)
        feedback = bounded(x)
        tracemalloc.start()
        comm.allreduce(x, codec="lowrank:0.125", feedback=feedback)
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        assert peak < x.nbytes

    loopback.run(1, run)
