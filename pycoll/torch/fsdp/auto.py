"""Shows FSDP2's reductions to codec="auto"."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

from ...comm import Communicator
from ...gradients.auto_codec import is_networked
from ...gradients.compression import Compression
from ...gradients.compressor import Compressor
from ...gradients.link_probe import Workload
from .buffers import Packing


class AutoReductions:
    """The reduce-scatters, or the all-reduces, of all parameter groups on one mesh, which share one choice.

    comm: carries them. across: is along the mesh's other dimension. Construction is collective over that.
    """

    def __init__(self, how: Compression, comm: Communicator, across: Communicator | None, *, scatters: bool) -> None:
        self.how, self.compressor = how, Compressor(how)
        self.followers: list[Compressor] = []  # They have the residuals of the parameter groups.
        self._comm, self._scatters = comm, scatters
        crosses = bool(across and across.allreduce(np.array([int(is_networked(comm))]), "max")[0])
        self._work = Workload((), None, blocks=True, scatters=scatters, across=across, is_networked=crosses)
        self._sizes: dict[Any, int] = {}  # by the parameter groups that the present pass has reduced

    @contextmanager
    def timing(self, group: Any, packing: Packing | None, like: torch.Tensor) -> Iterator[None]:
        """Surrounds a reduction. A parameter group that comes again begins a pass, where the choice may change."""
        auto = self.compressor.auto
        assert auto
        if group in self._sizes:
            auto.timer.end_step()
            self._adapt(like)
            self._sizes = {}
        elements = self._sizes[group] = (
            packing.lossy_width * (self._comm.size if self._scatters else 1) if packing else 0
        )
        note_end = auto.timer.note_bucket(like, elements, splits=bool(self._scatters and packing and packing.exact))
        yield
        note_end()

    def _adapt(self, like: torch.Tensor) -> None:
        work = self._work._replace(sizes=list(self._sizes.values()), like=like)
        was_idle = self.compressor.is_idle
        self.compressor.use(self.compressor.next_choice(lambda: (self._comm, work)))
        for follower in self.followers if self.compressor.is_idle and not was_idle else ():
            follower.store.clear()
