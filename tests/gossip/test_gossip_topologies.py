"""Topologies of pycoll.gossip: their matrices, their spectral gaps, and those that users write."""

import dataclasses
import math

import numpy as np
import pytest
from support.topologies import BALANCED, exists

import pycoll
from pycoll import loopback
from pycoll.gossip import (
    Gossip,
    OnePeerExponential,
    RandomMatching,
    RandomPeer,
    Ring,
    Topology,
    Torus,
)


@pytest.mark.parametrize("topology", [*BALANCED, RandomPeer()], ids=repr)
def test_matrices(topology):
    for size in filter(lambda size: exists(topology, size), (1, 2, 3, 4, 6, 9, 12, 16, 17)):
        for step in range(5):
            for rank in range(size):
                peers = topology.peers(rank, size, step)
                assert len(set(peers)) == len(peers) and set(peers) <= set(range(size)) - {rank}
            matrix = topology.matrix(size, step)
            assert np.allclose(matrix.sum(0), 1, atol=1e-15)
            assert not topology.balanced or np.allclose(matrix.sum(1), 1, atol=1e-15)
            assert not topology.static or np.array_equal(matrix, topology.matrix(size, 0))
        assert size > 6 or 0 < topology.spectral_gap(size) <= 1


def test_spectral_gaps():
    for size in (3, 5, 16):
        assert Ring().spectral_gap(size) == pytest.approx(2 / 3 * (1 - math.cos(2 * math.pi / size)))
    assert Torus().spectral_gap(16) == pytest.approx(0.4)
    assert OnePeerExponential().spectral_gap(8) == 1 > OnePeerExponential().spectral_gap(9)
    for size in (4, 7, 16):  # drawn, and without drawing
        drawn = Topology.mean_square(RandomMatching(), size)
        assert RandomMatching().mean_square(size) == pytest.approx(drawn, rel=0.08)


class Line(Topology):
    """Of one's own: to the next rank, if there is one."""

    balanced = False

    def peers(self, rank, size, step):
        return (rank + 1,) if rank + 1 < size else ()


@dataclasses.dataclass
class Offsets(Topology):
    """Of one's own: to ranks so much further; at step 2 it is wrong."""

    static = False
    offsets: tuple[int, ...] = (1,)

    def peers(self, rank, size, step):
        return [rank + offset if step == 2 else (rank + offset) % size for offset in self.offsets]


class Graph(Topology):
    """Of one's own, without a repr: who sends to whom."""

    def __init__(self, edges, balanced=True):
        self.edges, self.balanced = edges, balanced

    def peers(self, rank, size, step):
        return self.edges[rank]


def test_topologies_of_ones_own():
    """Ranks compare their fields, and what they say is checked before anything is sent."""

    def run(comm):
        said, x = [], np.full(3, float(comm.rank))
        for topology, how in (
            (Graph({0: [1], 1: [2], 2: [0]}), {}),
            (Graph(np.array([[1], [2], [0]])), {}),
            (Line(), {"push_sum": True}),
            (Offsets((1, 2)), {}),
        ):
            gossip = Gossip(topology, comm=comm, **how)
            gossip.average(gossip.mix(gossip.mix(x.copy())))
            gossip.close()
        Gossip(
            Graph([np.random.default_rng(0), lambda: 0, object(), np.zeros((9, 9))]), comm=comm
        ).close()  # no addresses
        with pytest.raises(pycoll.InvalidArgument) as raised:
            gossip = Gossip(Offsets(), comm=comm)
            for _ in range(3):
                gossip.mix(x)
        said.append(str(raised.value))
        for edges in ({0: [1, 1], 1: [2], 2: [0]}, {0: [0], 1: [2], 2: [0]}, {0: [1], 1: [2], 2: [1]}):
            gossip = Gossip(Graph(edges), comm=comm)
            with pytest.raises(pycoll.InvalidArgument) as raised:
                gossip.mix(x)
            said.append(str(raised.value))
            assert gossip.stats()["messages"] == 0
        for odd, even in ((Graph({0: [1]}), Graph({0: [2]})), (Offsets((2,)), Offsets((1,))), (Line(), Ring())):
            with pytest.raises(pycoll.MismatchError) as raised:
                Gossip(odd if comm.rank == 1 else even, push_sum=True, comm=comm)
            said.append(str(raised.value))
        return said

    for said in loopback.run(3, run, timeout=20):
        assert said == [
            "Offsets: at step 2 peers of rank 2 are [3], wanted others of 3 ranks, each once",
            "Graph: at step 0 peers of rank 0 are [1, 1], wanted others of 3 ranks, each once",
            "Graph: at step 0 peers of rank 0 are [0], wanted others of 3 ranks, each once",
            "Graph: at step 0 the incoming weights of rank 0 sum to 0.5, wanted 1 for a balanced topology; "
            "set balanced = False and pass push_sum=True",
            "Gossip: topology is Graph(edges={0: [1]}, balanced=True) on rank 1, but Graph(edges={0: [2]}, "
            "balanced=True) on rank 0",
            "Gossip: topology is Offsets(offsets=[2]) on rank 1, but Offsets(offsets=[1]) on rank 0",
            "Gossip: topology is Line() on rank 1, but Ring() on rank 0",
        ]
