"""Gradient averaging in DDP's hook. DDP hands over each full bucket during the backward pass, its all-reduce starts at
once, and DDP waits for all of them at the end of that pass.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any

import torch

from ...training.gradients.auto.link_probe import Workload
from ...training.gradients.loss_scaling import all_finite
from ...training.gradients.reducer import Reducer
from ..work import Work
from .bucket_work import bucket_future
from .carriers import Carrier, Gradients
from .saved_buckets import BucketPlaces, SavedBuckets


def gradients_in(buffer: torch.Tensor, parameters: list[torch.Tensor]) -> tuple[torch.Tensor, ...]:
    """Flat views of a bucket, which has two real numbers for each complex one."""
    width = 2 if parameters[0].is_complex() and not buffer.is_complex() else 1
    return tuple(buffer.split([width * parameter.numel() for parameter in parameters]))


class HookAveraging:
    """The step of the reducer's store counts backward passes. begin: the first step began no earlier."""

    def __init__(self, reducer: Reducer, carrier: Carrier, layout: SavedBuckets, begin: float) -> None:
        self._reducer, self._carrier, self._layout, self._begin = reducer, carrier, layout, begin
        self.start_dense: Callable[[torch.Tensor], Any] = carrier.start_dense  # It serves while "auto" has no codec.
        self._places = BucketPlaces()
        self._means: dict[int, tuple[list[int], Any]] = {}  # by the number of DDP's bucket, with its parameters' ids
        self._index, self._is_last = math.inf, False  # of the last bucket that came
        # These are of the present pass.
        self._is_first_pass = True
        self._buckets: dict[int, list[torch.Tensor]] = {}
        self._unsent: Gradients = {}
        self._unchecked: list[tuple[Work, torch.Tensor]] = []

    # The hook.

    def start(self, bucket: Any) -> Any:
        """Returns the future that DDP wants."""
        reducer, buffer = self._reducer, bucket.buffer()
        index, is_last = self._places.of(bucket) if reducer.compression else (bucket.index(), bucket.is_last())
        if index <= self._index and reducer.compression:
            self._begin_pass(bucket, is_last)
        self._index, self._is_last, self._buckets[index] = index, is_last, bucket.parameters()
        note_end = self._note_bucket(index, buffer)
        work = self._average(index, is_last, buffer)
        if reducer.checks_overflow:
            self._unchecked.append((work, buffer))
        if is_last:
            self._end_pass()
        return bucket_future(work, note_end)

    def parameters_of_pass(self) -> list[torch.Tensor]:
        """Empty unless the last bucket has ended its pass."""
        return [parameter for members in self._buckets.values() for parameter in members] if self._is_last else []

    # A pass.

    def _begin_pass(self, bucket: Any, has_one_bucket: bool) -> None:
        reducer = self._reducer
        reducer.end_pass()  # The last one may have raised before its end.
        if auto := reducer.auto:
            link = partial(self._carrier.link, bucket.buffer().device)
            reducer.adapt(link)
            if has_one_bucket and self._is_first_pass:  # In DDP's first pass, nothing would hide a dense all-reduce.
                reducer.use(auto.first_choice(link(), self._workload(bucket.parameters()), self._begin))
        self._layout.begin_pass(self._carrier.all_have, has_one_bucket)
        if self._buckets:  # An earlier pass has shown that all ranks have the same kind of device, and so decide alike.
            self._carrier.overlap_buckets(bucket.buffer())
        self._buckets, self._unchecked = {}, []
        reducer.note_gradient()
        reducer.begin_pass()

    def _workload(self, parameters: list[torch.Tensor]) -> Workload:
        # Only a run at two bits asks for this count, so a fast link's buckets are spared it.
        factorable = {} if self._reducer.is_idle else self._reducer.factorable_of(parameters)
        return Workload([self._reducer.elements_of(parameters)], parameters[0].detach(), **factorable)

    def _note_bucket(self, index: int, buffer: torch.Tensor) -> Callable[[], None] | None:
        if not self._reducer.auto:
            return None
        self._reducer.note_sent(part := self._workload(self._buckets[index]))
        return self._reducer.time_bucket(buffer, part.sizes[0], splits=0 < part.sizes[0] < buffer.numel())

    def _end_pass(self) -> None:
        """An overflow in one bucket may take back what all have left in the residuals. Only then does it wait."""
        self._carrier.end_pass()
        self._reducer.count_step()
        if self._is_first_pass:  # The buckets that DDP rebuilds may need far less than its first one.
            self._is_first_pass = False
            self._carrier.free_buffers()
        unchecked, self._unchecked, has_overflowed = self._unchecked, [], True
        try:
            for work, _ in unchecked:
                work.wait()
            has_overflowed = not all_finite(buffer for _, buffer in unchecked)
        finally:
            self._reducer.end_pass(has_overflowed=has_overflowed)
        if has_overflowed:  # A scaler judges each optimizer by its own gradients, and none may step with these.
            for _, buffer in unchecked:
                buffer.fill_(math.nan)

    # The all-reduce.

    def _average(self, index: int, is_last: bool, buffer: torch.Tensor) -> Work:
        parameters, carrier = self._buckets[index], self._carrier
        parts = self._layout.cut(index, is_last, parameters)
        if self._reducer.is_idle:
            return self.start_dense(buffer)
        self._reducer.prepare(buffer)
        is_late = bool(self._unsent)
        self._unsent.update(zip(parameters, gradients_in(buffer, parameters), strict=True))
        works = [work for number, members in parts.items() for work in self._start_part(number, members)]
        work = carrier.work_for(works, buffer)
        if is_late:  # DDP takes the buckets before this one for finished, and reads them once this call returns.
            work.wait()
        return work

    def _start_part(self, number: int, parameters: list[torch.Tensor]) -> list[Any]:
        gradients = {parameter: self._unsent.pop(parameter) for parameter in parameters}
        mean = self._mean(number, parameters) if any(map(self._reducer.takes, parameters)) else None
        return self._carrier.start(mean, gradients, self._reducer.store.step, is_last=self._is_last)

    def _mean(self, number: int, parameters: list[torch.Tensor]) -> Any:
        """What averages these parameters' gradients. It is replaced after a load, or when DDP rebuilds its buckets."""
        store, ids = self._reducer.store, list(map(id, parameters))
        if number in self._means and self._means[number][0] == ids and self._means[number][1].view in store.views:
            return self._means[number][1]
        store.evict(parameters)
        self._means = {i: known for i, known in self._means.items() if known[1].view in store.views}
        self._means[number] = ids, self._carrier.make_mean(self._reducer, parameters, number)
        return self._means[number][1]
