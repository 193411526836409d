"""The hosts of a DDP model's process group."""

import sys
import weakref
from typing import Any

import torch.distributed as dist

from ..comm.internal import node_of
from ..errors import InvalidArgument
from ..runtime.messages.agreement import agreement
from ..runtime.torch_internals.subgroups import subgroup
from ..torch.ddp.connection import communicator_for
from ..torch.group import replaced_in
from ..torch.payloads.link import timeout_of

CALLER = "PYCOLL_SYNC_EVERY"


class Hosts:
    """Divides the ranks of a process group by host. Construction is collective.

    comm: a communicator of all its ranks.
    count: the number of hosts.
    own_group: a process group of this host's ranks, with the script's backend, if there are several hosts.
    """

    def __init__(self, group: Any, sync_every: int) -> None:
        self.sync_every = sync_every
        self.comm = comm = communicator_for(group, "local steps", timeout_of(group), replaced_in(group))
        weakref.finalize(self, comm.close)
        with agreement(comm, CALLER) as facts:
            facts[CALLER] = sync_every
        nodes = node_of(comm)
        self.count = len(set(nodes))
        if self.count == 1:
            self._say("stays as it is, since all its ranks are on one host")
            return
        if comm.size < dist.get_world_size():
            raise InvalidArgument(
                f"{CALLER}: DistributedDataParallel has {comm.size} of the job's {dist.get_world_size()} ranks, but "
                "local steps need each rank to hold the whole model; use --codec in its place"
            )
        self.own_group = subgroup(group, [rank for rank, node in enumerate(nodes) if node == nodes[comm.rank]])
        self._say(f"averages gradients within each host, and its {self.count} hosts exchange every {sync_every} steps")

    def _say(self, sentence: str) -> None:
        if dist.get_rank() == 0:
            sys.stderr.write(f"pycoll: {CALLER} is {self.sync_every}: DistributedDataParallel {sentence}\n")
