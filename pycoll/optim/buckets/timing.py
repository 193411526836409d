"""Shows an optimizer's buckets and rounds to codec="auto"."""

from __future__ import annotations

import weakref
from collections.abc import Iterable

from ...training.gradients.auto.link_probe import Workload
from ...training.gradients.reducer import Reducer
from .base import BucketBase


class BucketTiming:
    def __init__(self, reducer: Reducer) -> None:
        self.reducer = reducer
        self._contents: weakref.WeakKeyDictionary[BucketBase, tuple[int, bool]] = weakref.WeakKeyDictionary()
        self._has_split = False

    def after_launch(self, bucket: BucketBase) -> None:
        like, (elements, is_mixed) = bucket.entries[0].parameter, self._content(bucket)
        # Under a codec, all small parameters share one further bucket.
        note_end = self.reducer.time_bucket(like, elements, splits=is_mixed and not self._has_split)
        self._has_split |= is_mixed
        if not like.is_cuda:  # The host does not see when a GPU's collective ends.
            bucket.when_done(note_end)

    def after_round(self) -> None:
        self._has_split = False
        self.reducer.end_round()

    def workload(self, buckets: Iterable[BucketBase]) -> Workload:
        sizes = {bucket: self._content(bucket)[0] for bucket in buckets}
        like = max(sizes, key=sizes.__getitem__).entries[0].parameter.detach() if sizes else None
        factorable = self.reducer.factorable_of(entry.parameter for bucket in sizes for entry in bucket.entries)
        return Workload(list(sizes.values()), like, **factorable)

    def _content(self, bucket: BucketBase) -> tuple[int, bool]:
        """The elements that a codec would take, and whether there are others among them."""
        if bucket not in self._contents:
            parameters = [entry.parameter for entry in bucket.entries]
            elements = self.reducer.elements_of(parameters)
            self._contents[bucket] = elements, 0 < elements < sum(parameter.numel() for parameter in parameters)
        return self._contents[bucket]
