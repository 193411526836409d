"""Elias as users call it; tests/cpp/test_elias.cc checks its bits."""

import numpy as np
import pytest
from support.codec_table import F, normal

import pycoll
from pycoll import Elias, Feedback, InvalidArgument, loopback
from pycoll.codec import decode, encode, parse


@pytest.mark.parametrize("bits", [0.5, 1, 1.5, 2, 4])
@pytest.mark.parametrize("count", [1, 4095, 4097, 300_000])
def test_the_length_follows_from_the_count_alone(bits, count):
    lengths = {len(encode(x, Elias(bits))) for x in (normal(count), np.zeros(count, F), np.ones(count, F))}
    assert len(lengths) == 1 and 0 <= min(lengths) - count * bits / 8 <= 40
    assert decode(encode(normal(count), Elias(bits))).any()


@pytest.mark.parametrize("bits", [0, 0.49, 4.01, float("nan"), "2", None, True])
def test_other_bits_are_refused(bits):
    with pytest.raises(InvalidArgument, match=r"Elias: .*bits.* at least 0\.5 and at most 4"):
        Elias(bits)


def test_a_name_without_a_number_is_refused():
    with pytest.raises(InvalidArgument, match="elias:BITS"):
        parse("elias:two")


@pytest.mark.parametrize("ranks", [2, 3, 20])
def test_zeros_stay_zero_and_nothing_is_lost_of_constant_gradients(ranks):
    def body(comm):
        x = np.where(np.arange(9000) % 3, F(1), F(0))
        feedback, total = Feedback(x), np.zeros_like(x)
        for _ in range(50):
            total += comm.allreduce(x.copy(), "avg", codec="elias:2", feedback=feedback, intra_node=True)
        assert not total[::3].any()
        # At most a few steps' gradients are still in the residuals.
        assert np.abs(total - 50 * x).max() < 5

    loopback.run(ranks, body)


@pytest.mark.parametrize("ranks", [2, 3, 20])
@pytest.mark.parametrize("special", [np.inf, np.nan])
def test_an_overflow_reaches_all_ranks_and_no_later_step(ranks, special):
    def body(comm):
        x, feedback = normal(30_000, comm.rank), Feedback(30_000)
        x[[7, -7]] = special if comm.rank == 1 else 0
        assert np.isnan(comm.allreduce(x, codec="elias:2", feedback=feedback, intra_node=True)[[7, -7]]).all()
        assert np.isfinite(comm.allreduce(normal(30_000), codec="elias:2", feedback=feedback, intra_node=True)).all()

    loopback.run(ranks, body)


@pytest.mark.parametrize("wrapper", ["DistributedOptimizer", "ShardedOptimizer"])
@pytest.mark.parametrize("waits", [False, True])
def test_a_discarded_gradient_does_not_arrive_later(wrapper, waits):
    torch = pytest.importorskip("torch")

    def body(comm):
        weight = torch.nn.Parameter(torch.zeros(64, 64))
        how = pycoll.Compression(Elias(), intra_node=True)
        optimizer = getattr(pycoll, wrapper)(torch.optim.SGD([weight], 1), comm=comm, codec=how)
        gradient = torch.from_numpy(normal(4096, comm.rank)).view(64, 64)
        (1e6 * gradient * weight).sum().backward()
        if waits:
            optimizer.synchronize()
        optimizer.zero_grad()
        (gradient * weight).sum().backward()
        optimizer.step()
        assert 1 < weight.abs().max() < 10
        optimizer.close()

    loopback.run(2, body)
