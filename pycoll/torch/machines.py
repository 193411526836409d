"""Finds out whether the ranks of a new process group are on several machines."""

from collections.abc import Sequence
from contextlib import closing
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from ..comm.internal import node_of
from ..runtime.environment import variables
from .group import ProcessGroup, make_group
from .members import store_of


def spans_machines(
    store: Any, rank: int, size: int, name: str, timeout: timedelta, members: Sequence[int], replaces: str
) -> bool:
    """Returns whether a new group spans machines. Collective over its ranks, unless they know the answer already.

    They ask each other through a communicator and not through the store, where an attacker could answer "no".

    members: the global ranks of a subgroup, or nothing for a default group.
    """
    world = dist.group.WORLD
    if members and isinstance(world, ProcessGroup) and not world.supports_reconfigure:
        nodes = node_of(world.communicator)
        return len({nodes[member] for member in members}) > 1
    if variables.text("WORLD_SIZE") == str(size) and variables.text("LOCAL_WORLD_SIZE") not in ("", str(size)):
        return True
    store = store_of(dist.PrefixStore(f"pycoll.machines/{name}", store), members)
    asked = make_group(store, rank, size, timeout.total_seconds(), name, members, replaces=replaces)
    with closing(asked.communicator) as comm:
        return any(node_of(comm))
