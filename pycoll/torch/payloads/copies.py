"""Finds out whether ranks outside a model's data-parallel group train copies of its layers.

Under tensor parallelism they do, and the copies stay equal only because each group computes the same average. A codec
would round them differently in each group. Scripts often arrange that by hand, so only the gradients show it.

The groups share no collective that pycoll could add to, and other ranks may train nothing. So each group leaves digests
of its first averages in torch's store, and reads them one pass later. Groups that compute together have met by then.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from ...rank_states.equal_tensors import digest_of
from .link import on_any_rank

REASON = "other ranks train copies of its layers, as under tensor parallelism, and a codec would let those drift apart"


def may_have_copies(ranks: int) -> bool:
    """Whether the job has room for a second data-parallel group of this size."""
    return dist.is_initialized() and 1 < ranks <= dist.get_world_size() // 2


class CopySearch:
    """groups: those of the model's data-parallel dimensions. Only the first rank of all of them uses the store."""

    def __init__(self, groups: Sequence[Any]) -> None:
        self._groups, self._is_first = groups, not any(group.rank() for group in groups)
        self._store = dist.PrefixStore("pycoll.copies", c10d._get_default_store())
        self._keys: set[str] = set()
        self._has_overflowed = False

    def publish(self, gradient: torch.Tensor) -> None:
        """Takes an averaged gradient, or this rank's shard of one."""
        if not self._is_first:
            return
        if not gradient.isfinite().all():
            self._has_overflowed = True
        elif ((flat := gradient.flatten()) != flat[:1]).any():  # Unrelated layers may have the same constant gradient.
            self._keys.add(key := f"{digest_of(gradient):x}")
            self._store.append(key, f"{dist.get_rank()} ")

    def result(self, device: torch.device) -> bool | None:
        """Whether another group has published one of the gradients. Collective over the groups.

        None asks for another pass, because this one has overflowed, as the first ones under a GradScaler do.
        """
        own = [any(len(set(self._store.get(key).split())) > 1 for key in self._keys), self._has_overflowed]
        (has_copies, has_overflowed), self._has_overflowed = on_any_rank(own, self._groups, device), False
        return None if has_overflowed and not has_copies else has_copies
