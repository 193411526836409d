"""Reports the contents and the timing of FSDP2's reductions to codec="auto"."""

from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import torch

from ...comm import Communicator
from ...training.gradients.auto.auto_codec import is_networked
from ...training.gradients.auto.contents import Contents
from ...training.gradients.auto.link_probe import Workload
from ...training.gradients.compression import Compression
from ...training.gradients.reducer import Reducer
from .buffers import Packing


class AutoReductions:
    """Lets codec="auto" choose one codec for all reduce-scatters, or all HSDP all-reduces, on a device mesh.

    Construction is collective over `across`.

    comm: the communicator that runs the reductions.
    across: the communicator along the mesh's other dimension, if it has one.
    scatters: True for reduce-scatters, False for HSDP's all-reduces.
    """

    def __init__(
        self, compression: Compression, comm: Communicator, across: Communicator | None, *, scatters: bool
    ) -> None:
        self.compression = compression
        self._comm, self._other_dimension_comm, self._is_reduce_scatter = comm, across, scatters
        self._is_networked = bool(across and across.allreduce(np.array([int(is_networked(comm))]), "max")[0])

    @contextmanager
    def timing(
        self, reducer: Reducer, packing: Packing | None, like: torch.Tensor, *, is_partial: bool = False
    ) -> Iterator[None]:
        """Lets codec="auto" switch codecs, then times the block, which reduces one parameter group's gradients.

        is_partial: this pass skips HSDP's all-reduce between replicas. Replicas may run different numbers of such
            passes, so the codec is not switched in them if the mesh has replicas.
        """
        elements = packing.lossy_width * (self._comm.size if self._is_reduce_scatter else 1) if packing else 0
        dtype = torch.float32 if like.dtype == torch.float64 else like.dtype  # The codec gets such a copy.
        splits = bool(self._is_reduce_scatter and packing and packing.exact)
        contents = Contents(like.new_empty(0, dtype=dtype), elements, splits)
        if decides := not (is_partial and self._other_dimension_comm):
            reducer.adapt(self._describe)
            reducer.choose_first([contents], self._describe)
        note_end = reducer.note_bucket(contents, 0 if decides else None)
        yield
        note_end()

    def _describe(self, work: Workload) -> Workload:
        return work._replace(
            blocks=True,
            scatters=self._is_reduce_scatter,
            across=self._other_dimension_comm,
            is_networked=self._is_networked,
        )
