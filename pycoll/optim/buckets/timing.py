"""Reports the contents and the timing of an optimizer's buckets to codec="auto"."""

import weakref
from collections.abc import Callable

from ...training.gradients.auto.contents import Contents, contents_of
from ...training.gradients.reducer import Reducer
from .base import BucketBase


class BucketTiming:
    """Reports each bucket's contents and timing to the reducer in every round. The contents are computed only once."""

    def __init__(self, reducer: Reducer) -> None:
        self._reducer = reducer
        self._contents: weakref.WeakKeyDictionary[BucketBase, Contents] = weakref.WeakKeyDictionary()
        self._has_reported_split = False

    def after_launch(self, bucket: BucketBase, number: int) -> None:
        """Times a launched bucket's collective for codec="auto". number: the bucket's index in the launch order."""
        note_end = self.note(bucket, number)
        if not bucket.entries[0].parameter.is_cuda:  # The host does not see when a GPU's collective ends.
            bucket.when_done(note_end)

    def note(self, bucket: BucketBase, number: int) -> Callable[[], None]:
        """Reports a bucket to Reducer.note_bucket(), and returns that method's callback for the collective's end."""
        assert self._reducer.compression
        if bucket not in self._contents:
            self._contents[bucket] = contents_of(self._reducer.compression, [each.parameter for each in bucket.entries])
        contents, has_split = self._contents[bucket], self._has_reported_split and number > 0
        self._has_reported_split = has_split or contents.splits
        # Under a codec, all small parameters share one further bucket.
        return self._reducer.note_bucket(contents._replace(splits=False) if has_split else contents, number)
