"""Creates process groups without affecting the names of the script's own groups.

dist.new_group() cannot be used for that. It derives a group's name from the number of earlier calls, or from the number
of groups that a rank is in, and ranks may differ in both numbers.
"""

from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from _pycoll_startup.replace_backends import without_splitting

from ..environment.launcher import timeout_of
from .gloo_backend import Options

_MOST_SECONDS = 1e8  # torch's clocks count nanoseconds, and overflow with a timeout that stands for none.


def subgroup(group: Any, ranks: Sequence[int]) -> Any:
    """Returns a process group of the given ranks of `group`, with the same backends, device and timeout.

    The first call creates the subgroup, and is collective over `ranks`. torch destroys it with the default group. Every
    rank of the job must create the same number of subgroups, since torch hashes the number of a rank's groups into the
    names of groups from split_group() and new_group(use_local_synchronization=True).
    """
    members = [dist.get_global_rank(group, rank) for rank in ranks]
    name = f"{c10d._world.pg_names[group]}:{'-'.join(map(str, members))}"
    for known, known_name in c10d._world.pg_names.items():
        if known_name == name:
            return known
    seconds = timeout_of(group) or dist.default_pg_timeout.total_seconds()
    created = _create(group, members, c10d._get_default_store(), name, seconds)
    c10d._world.pg_group_ranks[created] = {member: rank for rank, member in enumerate(members)}
    return created


def split_off(
    group: Any, ranks: Sequence[int], name: str, seconds: float, options: Any, description: str | None
) -> Any:
    """Returns a new process group of the given ranks of `group`, for dist.split_group() to register.

    Collective over `ranks`.
    """
    members = [dist.get_global_rank(group, rank) for rank in ranks]
    options = None if isinstance(options, Options) else options  # torch copies the parent's by default.
    store = group.get_group_store()
    created = _create(group, members, store, name, seconds, backend_options=options, group_desc=description)
    world = c10d._world
    for tag in "", world.pg_to_tag.pop(created):
        world.tags_to_pg[tag].remove(created)
    del world.pg_map[created], world.pg_names[created], world.pg_backend_config[created]
    c10d._unregister_process_group(name)
    if hasattr(c10d, "_remove_flight_recorder_hook"):
        c10d._remove_flight_recorder_hook(created)
    return created


def _create(group: Any, members: list[int], store: Any, name: str, seconds: float, **options: Any) -> Any:
    device = group.bound_device_id or getattr(group, "device_id", None)
    with without_splitting():  # All ranks would have to take part, and may deadlock while the communicator is busy.
        created, _ = c10d._new_process_group_helper(
            len(members),
            members.index(dist.get_rank()),
            members,
            dist.get_backend(group),
            store,
            group_name=name,
            timeout=timedelta(seconds=min(seconds, _MOST_SECONDS)),
            device_id=device,
            **options,
        )
    return created
