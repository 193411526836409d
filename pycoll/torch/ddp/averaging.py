"""Gradient averaging in pycoll's DDP communication hook.

DDP hands over each full bucket during the backward pass, and the bucket's all-reduce starts at once. DDP waits for all
buckets at the end of the pass.
"""

import math
from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from ...comm import Communicator
from ...training.gradients.auto.contents import contents_of
from ...training.gradients.bucket import Bucket
from ...training.gradients.layout import RowMajorLayout
from ...training.gradients.loss_scaling import all_finite
from ...training.gradients.low_rank_mean import arranged
from ...training.gradients.reducer import Reducer
from ...training.gradients.store import View
from ..work import Work
from .bucket_work import BucketWork, bucket_future
from .connection import Connection
from .saved_buckets import BucketPlaces, SavedBuckets, parameters_of_model

Gradients = dict[torch.Tensor, torch.Tensor]  # Flat gradients, by parameter.


def gradients_in(buffer: torch.Tensor, parameters: list[torch.Tensor]) -> tuple[torch.Tensor, ...]:
    """Splits a bucket's buffer into a flat gradient view per parameter. DDP stores a complex element as two reals."""
    width = 2 if parameters[0].is_complex() and not buffer.is_complex() else 1
    return tuple(buffer.split([width * parameter.numel() for parameter in parameters]))


class HookAveraging:
    """Averages DDP's buckets through pycoll's Reducer. Each backward pass counts as one step of the Reducer."""

    def __init__(self, reducer: Reducer, connection: Connection, layout: SavedBuckets) -> None:
        self._reducer, self._connection, self._layout = reducer, connection, layout
        reducer.overlap = connection.overlap
        reducer.connect(connection.channel)
        #: Takes DDP's buckets while "auto" has no codec, in place of the channel.
        self.start_plain: Callable[[torch.Tensor], Any] | None = None
        self._places = BucketPlaces()
        # By DDP's bucket number, each view with the key that it was made for.
        self._views: dict[int, tuple[object, View]] = {}
        self._index, self._is_last = math.inf, False  # These describe the latest bucket.
        # These describe the present pass.
        self._is_first_pass = True
        self._buckets: dict[int, list[torch.Tensor]] = {}
        self._unsent_gradients: Gradients = {}
        self._awaiting_overflow_check: list[tuple[Work, torch.Tensor]] = []

    # The hook.

    def start(self, bucket: Any) -> Any:
        """Starts to average a bucket, and returns the future for DDP."""
        reducer, buffer = self._reducer, bucket.buffer()
        index, is_last = self._places.of(bucket) if reducer.compression else (bucket.index(), bucket.is_last())
        if index <= self._index and reducer.compression:
            self._begin_pass(bucket, is_last)
        self._index, self._is_last, self._buckets[index] = index, is_last, bucket.parameters()
        note_end = None
        if reducer.auto and reducer.compression:
            note_end = reducer.note_bucket(contents_of(reducer.compression, self._buckets[index]), index)
        work = self._average(index, is_last, buffer)
        if reducer.checks_overflow:
            self._awaiting_overflow_check.append((work, buffer))
        if is_last:
            self._end_pass()
        return bucket_future(work, note_end)

    def parameters_of_pass(self) -> list[torch.Tensor]:
        """Returns the parameters of all buckets of this backward pass, or [] if its last bucket has not arrived."""
        return [parameter for members in self._buckets.values() for parameter in members] if self._is_last else []

    # A pass.

    def _begin_pass(self, bucket: Any, has_one_bucket: bool) -> None:
        reducer, comm = self._reducer, self._connection.communicator
        reducer.end_pass()  # The last one may have raised before its end.
        if reducer.auto and reducer.compression:
            measured = self._connection.channel_on(bucket.buffer().device)
            reducer.adapt(channel=measured)
            if self._is_first_pass:
                parameters = bucket.parameters() if has_one_bucket else parameters_of_model(bucket.parameters())
                reducer.choose_first([contents_of(reducer.compression, parameters)], channel=measured)
        self._layout.begin_pass(self._is_same_on_all_ranks, has_one_bucket)
        # An earlier pass has shown that all ranks have the same kind of device, and so decide alike.
        if self._buckets and isinstance(comm, Communicator):
            reducer.overlap.open(comm, bucket.buffer())
        self._buckets, self._awaiting_overflow_check = {}, []
        reducer.note_gradient()
        reducer.begin_pass()

    def _is_same_on_all_ranks(self, number: int) -> bool:
        """Returns whether all ranks have the same number. Collective."""
        most, least = np.abs(self._reducer.channel.allreduce(np.array([number, -number]), op="max")).tolist()
        return bool(most == least)

    def _end_pass(self) -> None:
        """Ends a backward pass.

        It waits for the buckets' all-reduces only if they must be checked for a loss-scale overflow. An overflow in any
        bucket may roll back the residuals of all buckets, and sets all gradients to NaN.
        """
        self._reducer.overlap.finish()
        self._reducer.count_step()
        self._is_first_pass = False
        unchecked, self._awaiting_overflow_check, has_overflowed = self._awaiting_overflow_check, [], True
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

    def _average(self, index: int, is_last: bool, buffer: torch.Tensor) -> Any:
        parameters = self._buckets[index]
        parts = self._layout.cut(index, is_last, parameters)
        if self._reducer.is_idle:
            return (self.start_plain or self._start_whole)(buffer)
        is_late = bool(self._unsent_gradients)
        self._unsent_gradients.update(zip(parameters, gradients_in(buffer, parameters), strict=True))
        works = []
        for number, members in parts.items():
            gradients = {parameter: self._unsent_gradients.pop(parameter) for parameter in members}
            view = self._view(number, members) if any(map(self._reducer.takes, members)) else None
            works += self._start_part(number, gradients, view)
        work = self._combine(works, buffer)
        if is_late:  # DDP takes the buckets before this one for finished, and reads them once this call returns.
            work.wait()
        return work

    def _start_whole(self, buffer: torch.Tensor) -> Any:
        return BucketWork([self._reducer.start(Bucket(buffer))], buffer)

    def _start_part(self, number: int, gradients: Gradients, view: View | None) -> list[Any]:
        """Starts to average the gradients of bucket `number`, and returns the works.

        The parameters in `view` are sent with the codec. All other gradients go uncompressed, in a separate all-reduce.
        """
        lossy = {parameter: gradients[parameter] for parameter in (view.layout.keys if view else ())}
        buckets = []
        if exact := [gradient for parameter, gradient in gradients.items() if parameter not in lossy]:
            buckets.append(Bucket(exact, is_hidden=not self._is_last))
        if lossy:
            matrices = [gradient.view(parameter.shape) for parameter, gradient in lossy.items()]
            buckets.append(Bucket(list(lossy.values()), view, matrices, number=number, is_hidden=not self._is_last))
        return [self._reducer.start(bucket) for bucket in buckets]

    def _combine(self, works: list[Any], buffer: torch.Tensor) -> Work:
        return BucketWork(works, buffer)

    @property
    def _is_in_place(self) -> bool:
        """Whether the codec gets DDP's whole bucket, with zeros in place of the gradients that stay uncompressed."""
        return False

    def _view(self, number: int, parameters: list[torch.Tensor]) -> View:
        """Returns the View of the error-feedback store that holds these parameters' residual.

        The View is cached by bucket number. It is rebuilt after a checkpoint is loaded, or if the bucket's parameters
        or `_is_in_place` change.
        """
        store, key = self._reducer.store, (list(map(id, parameters)), self._is_in_place)
        if number in self._views and self._views[number][0] == key and self._views[number][1] in store.views:
            return self._views[number][1]
        store.evict(parameters)
        self._views = {i: known for i, known in self._views.items() if known[1] in store.views}
        self._views[number] = key, self._make_view(parameters)
        return self._views[number][1]

    def _make_view(self, parameters: list[torch.Tensor]) -> View:
        reducer = self._reducer
        assert reducer.compression
        lossy = arranged(reducer.compression, filter(reducer.takes, parameters))
        return reducer.store.view(RowMajorLayout.without_gaps(lossy))
