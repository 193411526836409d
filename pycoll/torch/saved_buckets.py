"""DDP has one bucket in its first pass and rebuilds them after it. What a codec sends depends on the buckets, so the
first pass of a resumed run is cut as the last pass of the saved run was."""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

Layout = dict[int, list[torch.Tensor]]  # the parameters of each bucket, by DDP's number


def agreed(layout: Layout, named: Sequence[tuple[str, torch.Tensor]], comm: Any, group: Any) -> Layout:
    """The layout if all ranks have loaded the same, else none. Collective over `comm`, or without one over `group`."""
    numbers = {parameter: i for i, (_, parameter) in enumerate(named)}
    mark = zlib.crc32(str([[numbers[p] for p in parameters] for parameters in layout.values()]).encode())
    if comm is None:
        marks: list[Any] = [None] * dist.get_world_size(group)
        dist.all_gather_object(marks, mark, group)
    else:
        marks = np.abs(comm.allreduce(np.array([mark, -mark]), op="max")).tolist()
    return layout if len(set(marks)) == 1 else {}


def cut(layout: Layout, index: int, parameters: list[torch.Tensor]) -> Layout:
    """The buckets of `layout` that make up this one of DDP's; itself if none do."""
    here = set(parameters)
    within = {i: members for i, members in layout.items() if here.issuperset(members)}
    covered = [parameter for members in within.values() for parameter in members]
    return within if len(covered) == len(here) == len(set(covered)) else {index: parameters}
