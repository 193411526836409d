"""Buckets of gradients, which every rank starts in the same order, whatever the order of its backward pass."""

from collections.abc import Callable, Iterable, Iterator

import torch

from ...errors import Error
from ...training.gradients.reducer import Reducer
from ..checks.model_wrappers import advice_for_trainer
from .base import BucketBase, Entry
from .timing import BucketTiming


class BucketQueue[AnyBucket: BucketBase]:
    """Launches buckets in a fixed order, and tracks the progress of the present round of averaging.

    reducer: runs the buckets' collectives.
    keeps: each bucket is backed up before its launch, so that the round can be repeated if a rank is lost.
    """

    def __init__(self, reducer: Reducer, *, keeps: bool) -> None:
        self.reducer, self._keeps_backups = reducer, keeps
        self.timing = BucketTiming(reducer) if reducer.auto else None
        self._buckets: list[AnyBucket] = []
        self._bucket_and_entry_of: dict[int, tuple[AnyBucket, Entry]] = {}  # by the parameter's id
        self._launch_order: list[AnyBucket] = []
        self.launched = 0  # The number of launched buckets, which are the first in that order.
        self.arrived: list[torch.Tensor] = []  # The parameters that have this round's gradient, in order of arrival.
        self.is_syncing = True  # It is False inside no_sync().
        self.is_started = False  # A backward pass outside no_sync() has begun a round that is not finished.
        self.is_averaged = False  # Gradients are averages already, and no gradient came since.

    def __iter__(self) -> Iterator[AnyBucket]:
        return iter(self._buckets)

    def __len__(self) -> int:
        return len(self._buckets)

    def extend(self, buckets: Iterable[AnyBucket]) -> None:
        """Appends buckets, which are the same on all ranks."""
        for bucket in buckets:
            self._buckets.append(bucket)
            self._launch_order.append(bucket)
            self._bucket_and_entry_of.update({id(entry.parameter): (bucket, entry) for entry in bucket.entries})

    def replace(self, buckets: Iterable[AnyBucket]) -> None:
        """Replaces the buckets, without changing the round's progress."""
        self._buckets, self._launch_order, self._bucket_and_entry_of = [], [], {}
        self.extend(buckets)

    def replace_with_gradients(self, buckets: Iterable[AnyBucket]) -> None:
        """Replaces the buckets, and moves the gradients that are in the old ones to the new ones."""
        moving = [key for key, (_, entry) in self._bucket_and_entry_of.items() if entry.parameter.grad is entry.view]
        self.replace(buckets)
        for bucket, entry in (self._bucket_and_entry_of[key] for key in moving if key in self._bucket_and_entry_of):
            bucket.take_over(entry)

    def launch_in_order(self, key: Callable[[AnyBucket], int]) -> None:
        """Makes later rounds launch the buckets in the order of `key`, which must be the same on all ranks."""
        self._launch_order = sorted(self._buckets, key=key)

    def parameters(self) -> list[torch.Tensor]:
        """Returns the parameters of all buckets."""
        return [entry.parameter for _, entry in self._bucket_and_entry_of.values()]

    def receive(self, parameter: torch.Tensor, *, is_final: bool = True) -> bool:
        """Puts a parameter's new gradient into its bucket, and returns whether the bucket is now full.

        Inside no_sync() it leaves the gradient to accumulate, and returns False.

        is_final: False if the gradient may still change before the bucket's launch, for example by clipping.
        """
        bucket, entry = self._bucket_and_entry_of[id(parameter)]
        if entry.ready:
            raise Error(
                f"backward() reached parameter '{entry.name}' twice before step(): run all passes but the last inside "
                f"no_sync(), and call step() of pycoll's optimizer, not of the one that it wraps{advice_for_trainer()}"
            )
        if parameter.grad is None and bucket.has_peers:  # An optimizer has stepped in a hook.
            raise Error(
                f"another hook has consumed the gradient of '{entry.name}' before it was averaged: use gradients only "
                "after backward() and synchronize()"
            )
        self.is_averaged = False
        if not self.is_syncing:
            return False
        self.is_started = True
        self.arrived.append(parameter)
        if self._keeps_backups and is_final:
            bucket.hold(entry)
        bucket.receive(entry)
        if parameter.is_cuda:
            bucket.arrivals.note(entry)
        return bucket.waiting == 0

    @property
    def is_next_full(self) -> bool:
        """Whether the bucket whose turn it is has all its gradients."""
        return self.launched < len(self._launch_order) and self._launch_order[self.launched].waiting == 0

    def launch_next(self) -> None:
        """Starts the next bucket's collective."""
        bucket = self._launch_order[self.launched]
        self.reducer.begin_pass()
        bucket.arrivals.join()
        if self._keeps_backups:
            bucket.keep()
        bucket.launch(self.reducer)
        bucket.note()
        self.launched += 1
        if self.timing:
            self.timing.after_launch(bucket, self.launched - 1)

    def launch_rest(self) -> None:
        """Launches all remaining buckets, full or not."""
        while self.launched < len(self._launch_order):
            self.launch_next()

    def rewind(self) -> None:
        """Restores the buckets to their state before the launches."""
        for bucket in self._launch_order[: self.launched]:
            bucket.restore()
        self.launched = 0

    def end_round(self) -> None:
        """Resets the queue for the next round, after the buckets' finish()."""
        for bucket in self._buckets:
            bucket.drop_backup()
        self.launched, self.arrived, self.is_started, self.is_averaged = 0, [], False, True
