"""The rule by which optimizers keep the residual of "lowrank": tables, experts, and inputs of very different sizes."""

import numpy as np
import pytest

import pycoll
from pycoll import loopback
from pycoll.training.gradients.feedback_rule import encoding_for


def numbers(seed, *shape):
    return np.random.default_rng(seed).standard_normal(shape, np.float32)


def distance(came, wanted):
    return float(np.linalg.norm(came - wanted) / np.linalg.norm(wanted))


def means_of(ranks, gradient, steps):
    """Rank 0's mean of each step, and its last residual. gradient(rank, step) is a matrix."""

    def run(comm):
        compression = pycoll.Compression("lowrank:0.5")
        feedback = pycoll.Feedback(gradient(0, 0))
        given = (gradient(comm.rank, step) for step in range(steps))
        means = [comm.allreduce(x, "avg", **encoding_for(compression, feedback, step)) for step, x in enumerate(given)]
        return np.stack(means), feedback.residual.reshape(means[0].shape)

    results = loopback.run(ranks, run)
    assert all(np.array_equal(means, results[0][0], equal_nan=True) for means, _ in results)
    return results[0]


@pytest.mark.parametrize("shape", [(900, 64), (96, 256)])
@pytest.mark.parametrize("ranks", [2, 3])
def test_a_row_that_is_used_once_gets_its_whole_gradient_and_an_unused_one_none(shape, ranks):
    third = shape[0] // 3

    def gradient(rank, step):
        """The first third of the rows is used in the first step, and the second in all."""
        x, first = np.zeros(shape, np.float32), third * (step > 0)
        x[first : 2 * third] = numbers([rank, step], 2 * third - first, shape[1])
        return x

    means, residual = means_of(ranks, gradient, 25)
    came, wanted = means.sum(0)[:third], np.mean([gradient(rank, 0)[:third] for rank in range(ranks)], 0)
    assert 0.7 < (came * wanted).sum() / (wanted * wanted).sum() < 1.1  # One step sends about a sixth.
    assert not means[:, 2 * third :].any() and not residual[2 * third :].any()


def test_a_row_that_is_no_longer_used_comes_to_rest():
    def gradient(rank, step):
        return numbers([rank, step], 900, 64) * (np.arange(900)[:, None] // 100 == min(step, 1))

    means, residual = means_of(2, gradient, 60)
    assert means[1, :100].any() and not means[-1, :100].any() and not residual[:100].any()


def test_an_expert_keeps_its_residual_while_it_has_no_gradient():
    def every_third(rank, step):
        return numbers([rank, step // 3], 64, 128) * (step % 3 == 0)

    seldom, residual = means_of(1, every_third, 60)
    wanted = sum(every_third(0, step) for step in range(60))
    assert not seldom[1::3].any() and not seldom[2::3].any() and distance(seldom.sum(0) + residual, wanted) < 0.25


@pytest.mark.parametrize("pause", [0, 3])
@pytest.mark.parametrize("bad", [1e4, np.inf, np.nan])
def test_an_outlier_is_never_sent_later(bad, pause):
    def gradient(rank, step):
        size = np.float32(bad if (rank, step) == (1, 2) else not 2 < step <= 2 + pause)
        return numbers([rank, step], 300, 64) * size

    means, residual = means_of(2, gradient, 10)
    assert np.linalg.norm(means[3:], axis=(1, 2)).max() < 2 * np.linalg.norm(gradient(0, 0))
    assert np.isfinite(residual).all()


@pytest.mark.parametrize("shape", [(128, 128), (96, 256), (256, 96)])
@pytest.mark.parametrize("axis", [0, 1])
@pytest.mark.parametrize("ratio", [1e2, 1e4])
def test_a_few_large_rows_or_columns_do_not_starve_the_others(shape, axis, ratio):
    sizes = np.expand_dims(np.where(np.arange(shape[axis]) % 32 == 5, ratio, 1).astype(np.float32), 1 - axis)
    signal = numbers(0, shape[0], 3) @ numbers(1, 3, shape[1])
    means, _ = means_of(3, lambda rank, step: (signal + numbers([rank, step], *shape) / 2) * sizes, 30)
    # Each step counts, since Adam would take the noise of single steps for the size of the gradient.
    assert np.median([distance(mean / sizes, signal) for mean in means[10:]]) < 0.6


@pytest.mark.parametrize(("ranks", "is_kept"), [(2, True), (3, False)])
def test_only_two_ranks_keep_the_quantization_error(ranks, is_kept):
    def run(comm):
        given, compression = numbers(comm.rank, 192, 192), pycoll.Compression("lowrank:0.5")
        feedback = pycoll.Feedback(given)
        mean = comm.allreduce(given.copy(), "avg", **encoding_for(compression, feedback, 0))
        return distance(
            mean.ravel() + comm.allreduce(feedback.residual.copy(), "avg"), comm.allreduce(given, "avg").ravel()
        )

    assert (loopback.run(ranks, run)[0] < 2**-8) == is_kept


def test_noise_does_not_grow_with_the_ranks():
    """The ranks' gradients mostly cancel, and so do their residuals."""
    signal = numbers(0, 192, 4) @ numbers(1, 4, 192) / 2

    def error(ranks):
        means, _ = means_of(ranks, lambda rank, step: signal + numbers([rank, step], 192, 192) * ranks**0.5, 16)
        return np.mean([distance(mean, signal) for mean in means[8:]])

    assert error(20) < 1.15 * error(3)
