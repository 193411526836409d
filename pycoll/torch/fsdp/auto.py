"""Shows FSDP2's reductions to codec="auto"."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import torch

from ...comm import Communicator
from ...training.gradients.auto.auto_codec import is_networked
from ...training.gradients.auto.link_probe import Workload
from ...training.gradients.compression import Compression
from ...training.gradients.reducer import Reducer
from .buffers import Packing


class AutoReductions:
    """The reduce-scatters, or the all-reduces, of all parameter groups on one mesh, which share one choice.

    comm: carries them. across: is along the mesh's other dimension. Construction is collective over that.
    """

    def __init__(
        self, compression: Compression, comm: Communicator, across: Communicator | None, *, scatters: bool
    ) -> None:
        self.compression = compression
        self._comm, self._scatters = comm, scatters
        crosses = bool(across and across.allreduce(np.array([int(is_networked(comm))]), "max")[0])
        self._work = Workload((), None, blocks=True, scatters=scatters, across=across, is_networked=crosses)

    @contextmanager
    def timing(
        self, reducer: Reducer, packing: Packing | None, like: torch.Tensor, *, is_partial: bool = False
    ) -> Iterator[None]:
        """Surrounds a parameter group's reduction, before which the choice may change.

        is_partial: no all-reduce follows. Replicas may run different numbers of such passes, so none decides anything.
        """
        elements = packing.lossy_width * (self._comm.size if self._scatters else 1) if packing else 0
        if not (is_partial and self._work.across):
            reducer.adapt(lambda: self._comm)
            dtype = torch.float32 if like.dtype == torch.float64 else like.dtype  # The codec gets such a copy.
            reducer.note_sent(self._work._replace(sizes=[elements], like=like.new_empty(0, dtype=dtype)))
        note_end = reducer.time_bucket(like, elements, splits=bool(self._scatters and packing and packing.exact))
        yield
        note_end()
