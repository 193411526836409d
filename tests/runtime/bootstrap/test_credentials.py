"""Ranks of one host that may not open each other's memory count as different nodes."""

import ctypes
import os

import numpy as np
import pytest
from support.secure_jobs import SECRET, ends, well

import pycoll

PR_SET_DUMPABLE = 4


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change its user")
@pytest.mark.parametrize(
    ("ids", "dumpable", "nodes"),
    [
        ([(0, 0), (60001, 60001), (60001, 60001)], 1, [0, 1, 1]),
        ([(60001, 60001), (60002, 60001), (60001, 60002)], 1, [0, 1, 2]),
        ([(60001, 60001)] * 3, 0, [0, 1, 2]),
    ],
)
def test_nodes_follow_credentials(ids: list[tuple[int, int]], dumpable: int, nodes: list[int]) -> None:
    def body(rank: int) -> None:
        user, group = ids[rank]
        os.setgid(group)
        os.setuid(user)
        ctypes.CDLL(None).prctl(PR_SET_DUMPABLE, dumpable, 0, 0, 0)
        with pycoll.init() as comm:
            assert comm._node_of == nodes
            assert comm.split(0, -rank).allreduce(np.ones(1))[0] == 3

    well(ends([{"TRANSPORT": "auto", "SECRET": SECRET if len(set(ids)) > 1 else ""}] * 3, body))


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change its user")
def test_root_does_not_enter_the_memory_of_another_user() -> None:
    def body(rank: int) -> None:
        if rank == 0:
            os.setuid(60001)
        with pytest.raises(pycoll.TransportError, match="belongs to user 60001"):
            pycoll.init()

    well(ends([{"TRANSPORT": "shm", "SECRET": SECRET}] * 2, body))
