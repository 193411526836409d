"""Creates a process group without affecting the names of the script's own groups.

dist.new_group() cannot be used for that. It derives a group's name from the number of earlier calls, or from the number
of groups that a rank is in, and ranks may differ in both numbers.
"""

from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from ..environment.launcher import timeout_of

_MOST_SECONDS = 1e8  # torch's clocks count nanoseconds, and overflow with a timeout that stands for none.


def subgroup(group: Any, ranks: Sequence[int]) -> Any:
    """Returns a process group of the given ranks of `group`, with the same backends and timeout.

    The first call creates the subgroup, and is collective over `ranks`. torch destroys it with the default group. Every
    rank of the job must create the same number of subgroups, since torch hashes the number of a rank's groups into the
    names of groups from split_group() and new_group(use_local_synchronization=True).
    """
    members = [dist.get_global_rank(group, rank) for rank in ranks]
    name = f"{c10d._world.pg_names[group]}:{'-'.join(map(str, members))}"
    for known, known_name in c10d._world.pg_names.items():
        if known_name == name:
            return known
    timeout = timedelta(seconds=min(timeout_of(group) or dist.default_pg_timeout.total_seconds(), _MOST_SECONDS))
    # With a bound device, torch would split the default group's NCCL communicator. That may deadlock while it is busy.
    world = c10d._get_default_group()
    device, world.bound_device_id = world.bound_device_id, None
    try:
        created, _ = c10d._new_process_group_helper(
            len(members),
            members.index(world.rank()),
            members,
            dist.get_backend(group),
            c10d._get_default_store(),
            group_name=name,
            timeout=timeout,
        )
    finally:
        world.bound_device_id = device
    c10d._world.pg_group_ranks[created] = {member: rank for rank, member in enumerate(members)}
    return created
