"""The cases of workers, on the ranks that this is started on: run_cases.py WORKER WORKER.CASE ...; see cases.py.

RANKS_PER_NODE in the environment makes nodes of so many ranks, which then are reached over MPI as those of others are.
NODES gives each rank its node instead, as in "0,0,1".
INIT_METHOD is for cases of torch.distributed: torch makes the group, and finds the backend without an import of ours.
"""

import os
import sys
from datetime import timedelta
from types import SimpleNamespace

from support import cases


def by_torch(method):
    import torch
    import torch.distributed as dist

    torch.set_num_threads(1)
    dist.init_process_group("pycoll", method, timeout=timedelta(seconds=60))
    rank, size = dist.get_rank(), dist.get_world_size()
    return SimpleNamespace(rank=rank, size=size, barrier=dist.barrier, close=dist.destroy_process_group)


def by_pycoll():
    import pycoll

    return pycoll.init(timeout=60)


def make_nodes(ranks_per_node, nodes):
    from pycoll.runtime.bootstrap import group

    here, rank = group.node_key(), int(os.environ.get("OMPI_COMM_WORLD_RANK") or os.environ["PMI_RANK"])
    node = nodes.split(",")[rank] if nodes else rank // ranks_per_node
    group.node_key = lambda: f"{here} {node}"


if __name__ == "__main__":
    method = os.environ.get("INIT_METHOD")
    layout = int(os.environ.get("RANKS_PER_NODE", "0")), os.environ.get("NODES")
    if any(layout):
        make_nodes(*layout)
    world = by_torch(method) if method else by_pycoll()
    cases.run(world, sys.argv[1:])
    world.close()
