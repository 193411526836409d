"""HSDP's all-reduce of a parameter group's gradient shards between replicas, with a codec."""

import copy
from contextlib import nullcontext
from typing import Any

import torch
import torch.distributed as dist

from ...comm import Communicator
from ...training.gradients.compression import Compression
from ..reduce_op import operator_of
from .auto import AutoReductions
from .buffers import Packing
from .collectives import Passes, gradient_packing
from .residuals import Residuals


def replicas_of(group: Any) -> Any:
    """Returns the process group of the ranks with the same shards of an FSDPParamGroup, or None without HSDP."""
    found = getattr(group.mesh_info, "replicate_process_group", None)
    return found.process_group if isinstance(found, AllReduce) else found


def set_all_reduce(group: Any, all_reduce: AllReduce | None) -> None:
    """Makes an FSDPParamGroup use `all_reduce` between its HSDP replicas. None restores torch's own all-reduce.

    FSDP2 has no setter for this collective, so `all_reduce` takes the place of the replicas' process group.
    """
    if (original := replicas_of(group)) is not None:
        group.mesh_info = copy.copy(group.mesh_info)  # Parameter groups may share one.
        group.mesh_info.replicate_process_group = all_reduce or original


class AllReduce:
    """A proxy for the process group of HSDP's replicas, whose allreduce() compresses the gradient shards.

    group: torch's FSDPParamGroup.
    exact_comm: a second communicator, which sends the uncompressed gradients concurrently with the encoded ones, so
        that the network's latency is paid once.
    """

    auto: AutoReductions | None = None
    counts_passes = False  # It does unless it shares the count of a reduce-scatter.

    def __init__(
        self,
        group: Any,
        compression: Compression,
        passes: Passes,
        exact_comm: Communicator,
        residuals: Residuals,
    ) -> None:
        self.process_group = replicas_of(group)
        self._group, self._compression, self._passes = group, compression, passes
        self._exact_comm, self._residuals = exact_comm, residuals
        self._packing: Packing | None = None

    def allreduce(self, tensors: list[torch.Tensor], options: Any) -> None:
        """Reduces the gradient shards over the replicas, in place. FSDP2 calls it through dist.all_reduce.

        All replicas decode the same encoded data, and so get bitwise equal results.
        """
        (shards,) = tensors
        self._passes.count += self.counts_passes
        was_idle = self._residuals.reducer.is_idle
        # Without a codec only its sizes matter, and making it anew would show in a short step.
        if not (was_idle and self._packing and self._packing.width == shards.numel()):
            self._packing = gradient_packing(self._group, self._compression, shards)
        with self.auto.timing(self._residuals.reducer, self._packing, shards) if self.auto else nullcontext():
            if self._residuals.reducer.is_idle:
                dist.all_reduce(shards, options.reduceOp, self.process_group)
            else:
                packing = gradient_packing(self._group, self._compression, shards) if was_idle else self._packing
                self._reduce(shards, operator_of("compress_fsdp", options.reduceOp, shards.dtype), packing)

    def _reduce(self, shards: torch.Tensor, operator: dict[str, Any], packing: Packing | None) -> None:
        if packing is None:
            self._exact_comm.allreduce(shards, **operator)
            return
        lossy, exact = shards.new_empty(packing.lossy_width, dtype=torch.float32), shards.new_empty(packing.exact_width)
        packing.pack(shards, lossy, exact)
        work = self._exact_comm.allreduce(exact, wait=False, **operator) if packing.exact else None
        self._residuals.reduce(packing, lossy, operator, self._passes.count - 1)
        if work is not None:
            work.wait()
        packing.unpack(shards, lossy, exact)

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "process_group"), name)

    # torch looks the group up in its tables to log an exception, and a failed lookup would hide that exception.

    def __eq__(self, other: object) -> bool:
        return other is self or other is self.process_group

    def __hash__(self) -> int:
        return hash(self.process_group)
