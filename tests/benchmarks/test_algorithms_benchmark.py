"""bench/algorithms.py times every algorithm that applies, and refuses a wrong sum."""

import numpy as np
import pytest
from collectives import algorithms_rank
from harness.hosts import failure_of
from support.namespaces import Forks, Hosts, missing

import pycoll

pytestmark = [pytest.mark.quick, pytest.mark.skipif(bool(missing()), reason="needs network namespaces")]


def test_sums_are_timed_and_checked():
    def body(_):
        algorithms_rank.BLOCK = 0
        with pycoll.init(transport="tcp") as comm:
            x = np.empty(1 << 14, np.float32)
            row = algorithms_rank.compare(comm, x, 0)
            assert {row["default"], "ring", "tree"} <= row["us"].keys() and "nccl" not in row["us"]
            algorithms_rank.turn = lambda *_: 1.0
            with pytest.raises(AssertionError, match="ring gave a wrong sum"):
                algorithms_rank.compare(comm, x, 0)

    with Hosts(2) as two, Forks(two, range(2), body) as ranks:
        assert not failure_of(ranks.wait(60))
