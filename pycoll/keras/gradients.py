"""Averages a step's gradients as NumPy arrays. Dict keys are indices into the optimizer's trained variables."""

import itertools
import math
from typing import Any

import numpy as np

from ..codec import Codec
from ..codec.zero_pages import assign, numpy_zeros
from ..comm import Communicator
from ..errors import InvalidArgument
from ..training.gradients.argument import drop_auto_in_shared_memory, optimizer_codec
from ..training.gradients.auto.auto_codec import AutoCodec
from ..training.gradients.auto.contents import Contents
from ..training.gradients.auto.link_probe import Workload
from ..training.gradients.bucket import Bucket
from ..training.gradients.compression import Compression
from ..training.gradients.fragments import senders_of
from ..training.gradients.reducer import Reducer
from ..training.gradients.store import FeedbackStore
from .error_reset import ErrorReset

CALLER = "DistributedOptimizer"
_UNPACKED_BYTES = 1 << 20  # Arrays of at least this size are not packed with others.
Arrays = dict[int, np.ndarray]


class NumpyLayout:
    """The FeedbackStore layout that packs NumPy arrays back to back."""

    is_numpy = True

    def __init__(self, shapes: dict[int, tuple[int, ...]]) -> None:
        *offsets, self._count = itertools.accumulate(map(math.prod, shapes.values()), initial=0)
        self.keys, self._offsets = shapes, dict(zip(shapes, offsets, strict=True))

    def zeros(self, dtype: Any) -> Any:
        return numpy_zeros(self._count, dtype)

    def read(self, array: Any, key: int) -> Any:
        return array[self._offsets[key] :][: math.prod(self.keys[key])].reshape(self.keys[key])

    def write(self, array: Any, key: int, values: Any) -> None:
        assign(self.read(array, key), values)


class GradientMean:
    """Averages the gradients over the ranks.

    It holds all the state that differs between ranks: residuals, accumulated gradients, and the state of error reset.
    """

    def __init__(self, codec: Any, error_reset: bool) -> None:
        """Raises InvalidArgument for a codec that Keras optimizers cannot use."""
        compression, self.always_resets, self._reset_codec = optimizer_codec(CALLER, codec, error_reset=error_reset)
        if compression and (compression.momentum or compression.clip_norm):
            raise InvalidArgument(
                f"{CALLER}: got {codec!r}, wanted momentum and clipping in the Keras optimizer instead"
            )
        if compression and compression.codec.has_encoded_factors:
            raise InvalidArgument(f'{CALLER}: got {codec!r}, which is only for torch; wanted a codec such as "elias:2"')
        self.reducer = Reducer(compression, is_numpy=True, can_roll_back=False)
        self.accumulated: Arrays = {}  # They are multiplied by the loss scale, as the residuals are.
        self.is_common = True  # All ranks have the same residuals and accumulated gradients.

    def connect(self, comm: Communicator) -> None:
        self._comm, self.reset = comm, ErrorReset(comm)
        self.reducer = Reducer(
            drop_auto_in_shared_memory(self.compression, comm), comm, is_numpy=True, can_roll_back=False
        )

    @property
    def compression(self) -> Compression | None:
        return self.reducer.compression

    @property
    def auto(self) -> AutoCodec | None:
        return self.reducer.auto

    @property
    def store(self) -> FeedbackStore:
        return self.reducer.store

    @property
    def resets(self) -> bool:
        """Whether the current step ends with an exchange for error reset."""
        return self.always_resets or bool(self.auto and self.auto.choice.error_reset)

    @property
    def reset_codec(self) -> Codec | None:
        return self.auto.at(0) if self.auto else self._reset_codec

    def average(self, gradients: Arrays, means: Arrays, scale: float, *, is_update: bool) -> None:
        """Writes the ranks' mean gradients to `means`.

        With gradient accumulation, a step that is no update (`is_update` is False) only adds the gradients to
        `accumulated` and writes zeros, so Keras's own accumulators get nothing. Under error reset, `means` gets this
        rank's own gradients.

        scale: the loss scale by which the gradients are multiplied.
        """
        self.is_common = False
        if (change := scale / (self.store.scale or 1.0)) != 1:
            for array in self.accumulated.values():
                array *= change
        self.reducer.begin_pass(scale)
        gradients = {
            key: x + self.accumulated.pop(key) if key in self.accumulated else x for key, x in gradients.items()
        }
        if not is_update:
            self.accumulated |= {key: np.array(x) for key, x in gradients.items()}
            for mean in means.values():
                mean[...] = 0
            return
        lossy = [key for key, x in gradients.items() if self.reducer.takes(x)]
        contents = Contents(np.empty(0, np.float32), sum(means[key].size for key in lossy))
        if self.auto:
            self.reducer.choose_first([contents], self._describe_workload)
        note_end = self.reducer.note_bucket(contents, 0) if self.auto else lambda: None
        if self.reset.shared:
            for key, mean in means.items():
                mean[...] = gradients[key]
        else:
            self._allreduce(gradients, means, lossy)
        note_end()
        self.reducer.end_pass()
        if self.auto:
            self.reducer.adapt(self._describe_workload)

    def _allreduce(self, gradients: Arrays, means: Arrays, lossy: list[int]) -> None:
        codec = self.compression.codec.at(self.store.step) if self.compression else None
        lossy = lossy if codec else []
        # A list is packed into one array, which saves messages for short ones, and costs two copies for long ones.
        lists: dict[object, list[int]] = {}
        for key, x in gradients.items():
            # A sparse codec selects from all arrays together.
            is_alone = x.nbytes >= _UNPACKED_BYTES and not (codec and codec.is_sparse and key in lossy)
            lists.setdefault(key if is_alone else (x.dtype.name, key in lossy), []).append(key)
        works = []
        packed: Arrays = {}
        for keys in lists.values():
            if not (self.compression and keys[0] in lossy):
                both = [[each[key].ravel() for key in keys] for each in (gradients, means)]
                given, out = (each if len(keys) > 1 else each[0] for each in both)
                works.append(self.reducer.start(Bucket(given, out=out)))
                continue
            layout = NumpyLayout({key: means[key].shape for key in keys})
            is_in_place = len(keys) == 1 and means[keys[0]].dtype == np.float32
            flat = means[keys[0]].ravel() if is_in_place else layout.zeros(np.float32)
            matrices = {key: layout.read(flat, key) for key in keys}
            for key in keys:
                matrices[key][...] = gradients[key]
            packed |= {} if is_in_place else matrices
            view = next((each for each in self.store.views if each.layout.keys == layout.keys), None)
            works.append(self.reducer.start(Bucket(flat, view or self.store.view(layout), list(matrices.values()))))
        self.reducer.count_step()
        try:
            while works:
                works.pop(0).wait()
        finally:
            if works:  # The framework frees their arrays after the error, so they must end first.
                self._comm.close()
        for key, matrix in packed.items():
            means[key][...] = matrix

    def _describe_workload(self, work: Workload) -> Workload:
        allows_error_reset = bool(self.auto and self.auto.allows_error_reset)
        return work._replace(senders=senders_of(self._comm), allows_error_reset=allows_error_reset, is_compiled=True)

    def average_rows(self, indices: np.ndarray, rows: np.ndarray, length: int) -> tuple[np.ndarray, np.ndarray]:
        """Averages an embedding's sparse gradient over ranks. Returns unique row indices and their mean rows.

        length: the number of rows in the whole embedding table.
        """
        indices, rows = _merge_duplicate_rows(indices, rows)
        counts = self._comm.allgather(np.array([len(indices)])).tolist()
        if sum(counts) > 2 * length:  # An all-reduce of the whole table sends less.
            table = np.zeros((length, *rows.shape[1:]), rows.dtype)
            table[indices] = rows
            used = np.zeros(length, np.uint8)
            used[indices] = 1
            indices = np.flatnonzero(self._comm.allreduce(used, "max")).astype(indices.dtype)
            return indices, self._comm.allreduce(table, "avg")[indices]
        all_rows = self._comm.allgather(rows.ravel(), counts=[count * math.prod(rows.shape[1:]) for count in counts])
        indices = self._comm.allgather(indices, counts=counts)
        return _merge_duplicate_rows(indices, all_rows.reshape(len(indices), *rows.shape[1:]) / self._comm.size)

    def share(self) -> None:
        """Averages the residuals and accumulated gradients over ranks, so that one rank's checkpoint suffices for all.

        Collective.
        """
        for array in (*self.store.tensors(), *(x for _, x in sorted(self.accumulated.items()))):
            self._comm.allreduce(array, "avg")
        self.is_common = True


def _merge_duplicate_rows(indices: np.ndarray, rows: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    order = np.argsort(indices, kind="stable")
    unique, starts = np.unique(indices[order], return_index=True)
    return unique, np.add.reduceat(rows[order], starts) if len(unique) else rows
