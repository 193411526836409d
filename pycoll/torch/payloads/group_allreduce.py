"""Lets PowerSGD's quantized factors travel by a process group of any backend, such as NCCL."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import Any

from ...codec import Codec
from ...codec.feedback import Feedback
from ...comm.encoding import encoders_of
from ..work import Done
from .buffers import BufferPool
from .group_mean import Slices, as_one


class GroupAllreduce:
    """Has as much of a Communicator as a LowRankRun uses. hosts: of each rank."""

    def __init__(self, group: Any, hosts: Sequence[Hashable], pool: BufferPool) -> None:
        self._group, self._node_of, self._pool = group, hosts, pool
        self.rank, self.size = group.rank(), group.size()
        self._slices: dict[tuple[Any, ...], Slices] = {}

    def allreduce(
        self, x: Any, op: str, *, codec: Codec, feedback: Feedback, wait: bool, out: Any = None, **options: Any
    ) -> Any:
        """Enqueues a mean on the current stream. options: step and intra_node."""
        assert op == "avg"
        if codec.needs_matrices:
            options["encoders"] = encoders_of(self, intra_node=options["intra_node"])
            return codec.allreduce(self, x, x, feedback, wait, op=op, **options)  # type: ignore[attr-defined]
        parts = x if isinstance(x, list) else [x if out is None else out.copy_(x)]
        with as_one(parts) as whole:
            residual, hosts = feedback.residual, () if options["intra_node"] else self._node_of
            widens = residual is not None and residual.itemsize == 2
            if (key := (len(whole), whole.dtype, codec, bool(hosts), widens)) not in self._slices:
                slices = Slices(self._group, hosts, len(whole), self._pool, codec, whole, widens_residual=widens)
                self._slices[key] = slices
            self._slices[key].average(codec.core, whole, residual, options["step"], feedback._rule)
        return Done(parts)
