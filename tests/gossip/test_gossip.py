"""pycoll.gossip: exchanges against references of one process, rates of consensus, and what goes wrong."""

import math
import re
from functools import partial

import numpy as np
import pytest
from support.starts import Start, over_ranks
from support.topologies import BALANCED, exists
from support.waiting import NEVER, Flags

import pycoll
from pycoll import loopback
from pycoll.gossip import (
    Exponential,
    Gossip,
    OnePeerExponential,
    RandomMatching,
    RandomPeer,
    Ring,
    Torus,
)

# ---- Exchanges


def start_of(rank, count=57, dtype=np.float64):
    return np.random.default_rng(rank).standard_normal(count).astype(dtype)


@pytest.mark.parametrize("size", [1, 2, 3, 6])
def test_exchanges_are_products(size):
    """Each step is x = W x, and what was added during an exchange is added to that."""

    def mix(comm):
        found = []
        for topology in filter(lambda topology: exists(topology, size), BALANCED):
            for dtype in (np.float64, np.float32):
                with_delta = start_of(comm.rank, dtype=dtype)
                plain, gossip = with_delta.copy(), Gossip(topology, comm=comm)
                overlapping = Gossip(topology, comm=comm)
                for _ in range(4):
                    assert gossip.mix(plain) is plain
                    overlapping.start(with_delta)
                    with_delta += comm.rank
                    overlapping.finish(with_delta)
                found.append((topology, plain, with_delta))
        return found

    results = loopback.run(size, mix, timeout=30)
    for i, (topology, plain, _) in enumerate(results[0]):
        first = np.stack([start_of(rank, dtype=plain.dtype) for rank in range(size)]).astype(np.float64)
        alone, added = first, first
        for step in range(4):
            alone = topology.matrix(size, step) @ alone
            added = topology.matrix(size, step) @ added + np.arange(size)[:, None]
        for expected, which in ((alone, 1), (added, 2)):
            got = np.stack([result[i][which] for result in results])
            # A step rounds each number a few times, and weights are at most 1.
            bound = 4 * 8 * np.finfo(plain.dtype).eps * (np.abs(first).max() + 4 * size)
            assert np.abs(got - expected).max() <= bound, (topology, plain.dtype)


def test_push_sum_finds_the_mean_where_plain_exchanges_do_not():
    def mix(comm):
        gossip, x = Gossip(RandomPeer(1), push_sum=True, comm=comm), start_of(comm.rank)
        for _ in range(60):
            gossip.mix(x)
        before, weight = x.copy(), gossip.weight
        return before, weight, gossip.average(x), gossip.weight

    results = loopback.run(6, mix, timeout=30)
    mean = np.mean([start_of(rank) for rank in range(6)], axis=0)
    weights = [weight for _, weight, _, _ in results]
    assert sum(weights) == pytest.approx(6) and max(weights) > 1.2
    for before, _, after, weight in results:
        assert np.abs(before - mean).max() < 1e-8 and np.abs(after - mean).max() < 1e-13 and weight == 1


def reference_choco(topology, size, codec, gamma, steps):
    """Algorithm 1 of Koloskova et al. as it stands: every rank's view of every neighbour, in one process."""
    x = [start_of(rank, 300, np.float32).astype(np.float64) for rank in range(size)]
    hat = [np.zeros(300) for _ in range(size)]
    matrix = topology.matrix(size)
    for step in range(steps):
        for rank in range(size):
            difference = (x[rank] - hat[rank]).astype(np.float32)
            hat[rank] = hat[rank] + pycoll.codec.decode(pycoll.codec.encode(difference, codec, step=step, stream=rank))
        moved = [sum(matrix[i, j] * (hat[j] - hat[i]) for j in range(size)) for i in range(size)]
        x = [(a + gamma * b).astype(np.float32).astype(np.float64) for a, b in zip(x, moved, strict=True)]
    return x


@pytest.mark.parametrize(
    "codec",
    [pycoll.TopK(0.1, exact=True), pycoll.Int4(rounding="stochastic"), pycoll.RandomK(0.2), pycoll.Sign()],
    ids=repr,
)
def test_choco_is_the_published_algorithm(codec):
    def mix(comm):
        gossip, x = Gossip(Torus(), codec=codec, gamma=0.2, comm=comm), start_of(comm.rank, 300, np.float32)
        for _ in range(12):
            gossip.mix(x)
        return x

    expected = reference_choco(Torus(), 6, codec, 0.2, 12)
    for got, wanted in zip(loopback.run(6, mix, timeout=30), expected, strict=True):
        assert np.abs(got - wanted).max() < 1e-5  # 12 steps of rounding to float32, of numbers below 4


# ---- Rates, 16 ranks


def distances(comm, topology, steps, every, **how):
    count, dtype = (2000, np.float32) if "codec" in how else (64, np.float64)
    gossip, x = Gossip(topology, comm=comm, **how), start_of(comm.rank, count, dtype)
    found = [gossip.consensus_distance(x)]
    for step in range(steps):
        gossip.mix(x)
        if step % every == every - 1:
            found.append(gossip.consensus_distance(x))
    return found, x, gossip.stats()


@pytest.mark.slow
def test_consensus_at_the_rate_of_the_spectral_gap():
    cases = [(Ring(), 80), (Torus(), 24), (Exponential(), 24), (RandomMatching(), 40)]

    def measure(comm):
        found = [distances(comm, topology, steps, steps // 4)[:2] for topology, steps in cases]
        found.append(distances(comm, RandomPeer(), 40, 10, push_sum=True)[:2])
        return found, distances(comm, OnePeerExponential(), 4, 1)[:2]

    results = loopback.run(16, measure, timeout=60)
    mean = np.mean([start_of(rank, 64) for rank in range(16)], axis=0)
    for (topology, steps), (found, _) in zip([*cases, (RandomPeer(), 40)], results[0][0], strict=True):
        # The first quarter is left out: other eigenvalues than the largest have their say there.
        measured = 1 - (found[-1] / found[1]) ** (1 / (steps * 3 // 4))
        assert measured == pytest.approx(topology.spectral_gap(16), rel=0.2), topology
    for _, (exact, x) in results:
        assert exact[-1] < 1e-14 < exact[-2] and np.abs(x - mean).max() < 1e-14  # 2^4 ranks
    for i in range(len(cases)):
        assert np.allclose(np.mean([result[0][i][1] for result in results], axis=0), mean, atol=1e-14)


@pytest.mark.parametrize(("codec", "steps"), [(pycoll.Int2(), 20), (pycoll.TileTopK(0.3), 30)], ids=repr)
def test_choco_with_two_bits_converges(codec, steps):
    found = loopback.run(4, partial(distances, topology=Ring(), steps=steps, every=steps, codec=codec), timeout=60)[0][
        0
    ]
    assert found[1] < found[0] / 50


@pytest.mark.campaign
def test_choco_with_one_percent_converges():
    codec = pycoll.TopK(0.01)
    results = loopback.run(16, partial(distances, topology=Torus(), steps=210, every=70, codec=codec), timeout=60)
    found, _, stats = results[0]
    assert found[1] > 1.5 * found[2] > 2 * found[3] and found[3] < found[0] / 8
    mean = np.mean([start_of(rank, 2000, np.float32) for rank in range(16)], axis=0)
    assert np.allclose(np.mean([x for _, x, _ in results], axis=0), mean, atol=1e-5)
    dense = 4 * 210 * (2000 * 4 + 32)
    assert stats["messages"] == 4 * 210 and stats["wire_bytes"] < dense / 25
    larger = partial(distances, topology=Torus(), steps=70, every=70, codec=codec, gamma=0.5)
    assert loopback.run(16, larger, timeout=60)[0][0][-1] > found[1]  # too large a gamma is worse than the default


# ---- What goes wrong


@pytest.mark.parametrize(
    ("words", "topology", "how"),
    [
        ("topology is 'ring', wanted one of pycoll.gossip", "ring", {}),
        ("Torus: 3 ranks do not form a grid", Torus(), {}),
        ("Torus: 3 ranks do not make 2 rows", Torus(2), {}),
        ("Torus: rows is -1", Torus(-1), {}),
        ("RandomMatching: seed is -1", RandomMatching(-1), {}),
        ("gamma is 0", Ring(), {"gamma": 0}),
        ("gamma is nan", Ring(), {"gamma": math.nan}),
        ("push_sum is 1", Ring(), {"push_sum": 1}),
        ("needs push_sum=True to converge", RandomPeer(), {}),
        ("push_sum supports neither", Ring(), {"push_sum": True, "codec": pycoll.Int8()}),
        ("codec is 8", Ring(), {"codec": 8}),
        ("codec is SharedScale", Ring(), {"codec": pycoll.SharedScale()}),
        ("codec is PowerSGD", Ring(), {"codec": pycoll.PowerSGD(1)}),
        ("needs a static one", RandomMatching(), {"codec": pycoll.Int8()}),
        ("wanted a gamma for TopK", Ring(), {"codec": pycoll.TopK(k=3)}),
    ],
)
def test_bad_arguments(words, topology, how):
    def build(comm):
        with pytest.raises(pycoll.InvalidArgument) as raised:
            Gossip(topology, comm=comm, **how)
        return str(raised.value)

    for message in loopback.run(3, build, timeout=20):
        assert words in message and "\n" not in message


def test_bad_arrays_and_ranks_that_disagree():
    def run(comm):
        gossip = Gossip(Ring(), comm=comm)
        for bad in (np.ones(4, np.int32), np.ones((4, 4))[:, :2], [1.0, 2.0], "x"):
            with pytest.raises(pycoll.InvalidArgument, match=r"Gossip: rank 0 got (int32|float64|list|str)"):
                gossip.mix(bad)
        gossip.mix(np.ones(4))
        with pytest.raises(pycoll.InvalidArgument, match=re.escape("float64[5], but earlier exchanges had float64[4]")):
            gossip.mix(np.ones(5))
        with pytest.raises(pycoll.InvalidArgument, match=r"rank . got finish\(\) without a start"):
            gossip.finish(np.ones(4))
        gossip.start(np.ones(4))
        with pytest.raises(pycoll.InvalidArgument, match=r"start\(\) before exchange 1 was finished"):
            gossip.start(np.ones(4))
        gossip.finish(np.ones(4))
        said = []
        with pytest.raises(pycoll.MismatchError) as raised:
            Gossip(Exponential() if comm.rank == 2 else Ring(), comm=comm)
        said.append(str(raised.value))
        with pytest.raises(pycoll.MismatchError) as raised:
            Gossip(Ring(), comm=comm).mix(np.ones(3 + (comm.rank == 1)))
        return [*said, str(raised.value)]

    for said in loopback.run(3, run, timeout=20):
        assert said == [
            "Gossip: topology is Exponential() on rank 2, but Ring() on rank 0",
            "Gossip: the array is float64[4] on rank 1, but float64[3] on rank 0",
        ]


def test_a_rank_that_does_not_come_is_not_waited_for():
    mixed = Flags()

    def run(comm):
        gossip, x = Gossip(Ring(), comm=comm), np.ones(4)
        gossip.mix(x)
        mixed.set(comm.rank)
        mixed.wait(0, 1, 2)
        if comm.rank:
            comm.timeout = 0.2
            with pytest.raises((pycoll.Timeout, pycoll.PeerFailed), match=f"Gossip: rank {comm.rank} in exchange 1: "):
                gossip.mix(x)

    loopback.run(3, run, timeout=NEVER)


# ---- Processes


@over_ranks(Start("tcp", 4, "gossip"))
def test_over_mpi(start, case):
    start.check(case)
