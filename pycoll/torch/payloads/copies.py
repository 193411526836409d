"""Finds out whether ranks outside a model's data-parallel group train copies of its layers.

Under tensor parallelism they do, and the copies stay equal only because each data-parallel group computes the same
average gradient. A codec would round that gradient differently in each group. Scripts often set up tensor parallelism
by hand, so only the gradients reveal the copies.

The groups have no common collective that pycoll could extend, and other ranks may train nothing. So each group writes
digests of its first averaged gradients to torch's store, and checks one pass later whether another group has written
the same digests. Groups that compute together have synchronized by then.

Independent models that start from one seed on the same data look like copies too, until their training differs. So
layers that have matched are compared again, at growing intervals.
"""

from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from ...training.state.equal_tensors import digest_of
from .link import on_any_rank

_HAS_COPIES_MESSAGE = (
    "stays as it is while other ranks have exact copies of its layers, as under tensor parallelism, since a codec "
    "would let those drift apart"
)
_INTERVAL_GROWTH = 1.25  # A million passes then have about 60 comparisons.


def may_have_copies(ranks: int) -> bool:
    """Whether the job has room for a second data-parallel group of this size."""
    return dist.is_initialized() and 1 < ranks <= dist.get_world_size() // 2


class CopySearch:
    """Searches for copies of a model's layers on ranks outside its data-parallel groups, by comparing gradient digests.

    groups: the process groups of the model's data-parallel dimensions. Only the process that is rank 0 in all of them
        uses the store.
    """

    def __init__(self, groups: Sequence[Any], report: Callable[[str], None]) -> None:
        self._groups, self._is_first_rank, self._report = groups, not any(group.rank() for group in groups), report
        self._store = dist.PrefixStore("pycoll.copies", c10d._get_default_store())
        self._candidates: dict[torch.Tensor, list[str]] = {}  # These may have copies, and have published these keys.
        self._passes = self._match_count = self._next_comparison = 0
        self._has_gradients = self._has_overflowed = False  # These describe the pass that is being compared.
        #: Whether the gradients of this pass are to be published.
        self.is_comparing = False

    def begin_pass(self, device: torch.device) -> bool:
        """Advances the search at the start of a backward pass. Collective over the data-parallel groups.

        Returns False once it is certain that no layer has a copy on other ranks.
        """
        if self.is_comparing and not self._compare(device):
            return False
        self._passes += 1
        self.is_comparing = self._passes >= self._next_comparison
        if self.is_comparing and self._match_count:
            for parameter in self._candidates:
                self._publish_digest(parameter, _local_tensor(parameter))
        return True

    def publish(self, parameter: torch.Tensor, gradient: torch.Tensor) -> None:
        """Publishes the digest of a parameter's averaged gradient."""
        self._has_gradients = True
        if not (self._is_first_rank and self.is_comparing) or (self._match_count and parameter not in self._candidates):
            return
        if not (flat := _local_tensor(gradient).flatten()).isfinite().all():
            self._has_overflowed = True
        elif (flat != flat[:1]).any():  # Unrelated layers may have the same constant gradient.
            self._publish_digest(parameter, flat)

    def _publish_digest(self, parameter: torch.Tensor, values: torch.Tensor) -> None:
        self._candidates.setdefault(parameter, []).append(key := f"{digest_of(values):x}")
        self._store.append(key, f"{dist.get_rank()} ")

    def _compare(self, device: torch.device) -> bool:
        """Keeps as candidates only the parameters whose digests another group has published too. Collective.

        Returns whether the search must continue.
        """
        keys = [key for own in self._candidates.values() for key in own]
        publishers = self._store.multi_get(keys) if keys else []
        shared = {key for key, ranks in zip(keys, publishers, strict=True) if len(set(ranks.split())) > 1}
        self._candidates = {parameter: [] for parameter, own in self._candidates.items() if shared.issuperset(own)}
        facts = [bool(self._candidates), self._has_gradients, self._has_overflowed]
        self._has_gradients = self._has_overflowed = False
        has_copies, has_gradients, has_overflowed = on_any_rank(facts, self._groups, device)
        if not has_copies:
            # The first passes under a GradScaler show nothing, nor does that in which a pipeline infers its shapes.
            return (has_overflowed or not has_gradients) and not self._match_count
        self._match_count, self._next_comparison = self._match_count + 1, int(self._passes * _INTERVAL_GROWTH)
        if self._match_count == 2:  # Most independent models differ after their first step.
            self._report(_HAS_COPIES_MESSAGE)
        return True


def _local_tensor(tensor: Any) -> torch.Tensor:
    return tensor.detach().to_local() if hasattr(tensor, "to_local") else tensor
