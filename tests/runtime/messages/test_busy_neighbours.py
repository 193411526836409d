"""In a job on several hosts, a send to a rank of the same host returns within the budget, although that is busy."""

import os
import time

import numpy as np
import pytest
from support.launch import run_group
from support.sum_order import regrouped
from support.waiting import Flags

KIB, MIB = 1 << 10, 1 << 20


def message(size, seed):
    return np.random.default_rng(seed).integers(0, 256, size, np.uint8)


@pytest.mark.parametrize(
    ("neighbours", "sizes", "settings"),
    [
        (2, [7 * MIB], {"PYCOLL_SINGLE_COPY": "1"}),
        (2, [300 * KIB, 0, 1, 56, 57, MIB + 3, 8, 2 * MIB, 100], {"PYCOLL_SINGLE_COPY": "0"}),
        (4, [MIB, 5, 2 * MIB], {}),
        (2, [50 * MIB], {"PYCOLL_MESSAGE_BUFFER": "256MiB"}),
        (17, [400 * KIB, 9, 400 * KIB], {}),
    ],
    ids=["an offer", "many", "several receivers", "a larger budget", "a large host"],
)
def test_sends_return_while_their_receivers_wait_outside(neighbours, sizes, settings, tmp_path):
    """The sizes fit a sender's share of the budget. The sender has left before its last messages are read."""
    sent = Flags()

    def body(world):
        os.environ.update(settings)
        comm, rank = regrouped(world, tmp_path, nodes=[0] * neighbours + [1]), world.rank
        receivers = range(1, min(neighbours, 4))
        for turn in range(2):
            if rank == 0:
                for receiver in receivers:
                    for tag, size in enumerate(sizes):
                        comm.send(x := message(size, 100 * turn + 10 * receiver + tag), receiver, tag=tag)
                        x[:] = 0
                if turn:
                    comm.close()
                sent.set(turn)
            elif rank in receivers:
                sent.wait(turn)
                for tag, size in enumerate(sizes):
                    got = comm.recv(np.empty(size, np.uint8), 0, tag=tag)
                    assert np.array_equal(got, message(size, 100 * turn + 10 * rank + tag))
            if not turn:
                comm.barrier()
        comm.close()

    run_group(neighbours + 1, body, 120)


@pytest.mark.parametrize("single_copy", ["0", "1"])
def test_a_receiver_that_pauses_now_and_then_gets_all_in_order(single_copy, tmp_path):
    """Its pauses lie around the time after which the sender takes it for busy."""
    random = np.random.default_rng(1)
    sizes = (2 ** random.uniform(0, 22, 300)).astype(int)
    pauses = random.uniform(0.005, 0.04, 300) * (random.random(300) < 0.15)
    data = message(5 * MIB, 0)

    def body(world):
        os.environ["PYCOLL_SINGLE_COPY"] = single_copy
        comm, rank = regrouped(world, tmp_path, nodes="001"), world.rank
        for number, (size, pause) in enumerate(zip(sizes, pauses, strict=True)):
            wanted = data[number : number + size]
            if rank == 0:
                comm.send(wanted, 1)
            elif rank == 1:
                time.sleep(pause)
                assert np.array_equal(comm.recv(np.empty_like(wanted), 0), wanted)
        comm.barrier()

    run_group(3, body, 120)
