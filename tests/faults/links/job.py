"""What each rank does on a network, and the rules that must hold.

- No call fails, no rank is excluded, all results are right, and all ranks end with the same weights.
- Data take the network by which the ranks have met.
- The default all-reduce takes at most 1.5 times as long as the fastest named algorithm.
"""

import json
import time
from pathlib import Path

import numpy as np
import torch
import torch._dynamo  # Optimizers import it, which each forked rank would do anew.

import pycoll

NAMED = ["ring", "tree", "circulant", "pairwise", "halving"]
ARRAY_SECONDS = 0.3  # The slowest link carries an array in this time.


def run(network, within, rank):
    """Prints the seconds of each all-reduce. within: the most that the default may take, over the fastest."""
    comm = pycoll.init(on_failure=network.on_failure)
    members, count = list(comm.members), int(network.slowest * ARRAY_SECONDS / 8)
    # No lossless compression shortens these numbers.
    arrays = [np.random.default_rng(each).integers(-(1 << 63), 1 << 63, count) for each in members]
    check_calls(comm, arrays)
    check_training(comm, network)
    seconds = time_algorithms(comm, arrays, within)
    assert comm.members == members, f"only the ranks {comm.members} are left"
    if network.other == "eth1":
        assert (sent := sent_on("eth1")) < 8 * count, f"rank {rank} has sent {sent} bytes on the other network"
    print(json.dumps(seconds))
    comm.barrier()


def check_calls(comm, arrays):
    own, total, root = arrays[comm.rank], np.sum(arrays, 0), comm.size - 1
    assert np.array_equal(comm.allreduce(own[:8].copy()), total[:8])
    assert np.array_equal(comm.broadcast(own.copy(), root), arrays[root])
    part = len(own) // comm.size
    assert np.array_equal(comm.allgather(own[:part]), np.concatenate([each[:part] for each in arrays]))
    works = [(x := own.copy(), comm.allreduce(x, wait=False)) for _ in range(8)]
    for x, work in works:
        work.wait()
        assert np.array_equal(x, total)


def check_training(comm, network):
    """An uncompressed gradient takes the slowest link a second."""
    torch.manual_seed(0)
    width = int((network.slowest / 16) ** 0.5)
    model = torch.nn.Sequential(*(torch.nn.Linear(width, width) for _ in range(4)))
    inner = torch.optim.SGD(model.parameters(), 0.1)
    optimizer = pycoll.DistributedOptimizer(
        inner, model.named_parameters(), codec="auto", on_failure=network.on_failure
    )
    before = torch.nn.utils.parameters_to_vector(model.parameters()).detach()
    torch.manual_seed(comm.rank)
    for _ in range(5):
        optimizer.zero_grad()
        model(torch.randn(4, width)).square().sum().div(width).backward()
        optimizer.step()
    after = torch.nn.utils.parameters_to_vector(model.parameters()).detach()
    checksums = comm.allgather_object(hash(tuple(after.tolist())))
    assert not after.equal(before) and len(set(checksums)) == 1, "the ranks have different weights"
    optimizer.close()


def time_algorithms(comm, arrays, within):
    """The shortest time of each on the slowest rank. A loss delays single calls, so a miss gets further turns."""
    total, seconds = np.sum(arrays, 0), {}

    def turn(names):
        for name in names:
            x = arrays[comm.rank].copy()
            comm.barrier()
            begin = time.perf_counter()
            comm.allreduce(x, algo=None if name == "default" else name)
            taken = comm.allreduce(np.array([time.perf_counter() - begin]), "max")[0]
            assert np.array_equal(x, total), f"{name} has a wrong sum"
            seconds[name] = min(seconds.get(name, taken), taken)

    for _ in range(2):
        turn(["default", *NAMED])
    for _ in range(5):
        if seconds["default"] > within * seconds[fastest := min(NAMED, key=seconds.get)]:
            turn(["default", fastest])
    return seconds


def sent_on(interface):
    counters = dict(line.strip().split(":") for line in Path("/proc/self/net/dev").read_text().splitlines()[2:])
    return int(counters[interface].split()[8])
