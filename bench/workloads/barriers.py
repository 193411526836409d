"""The bound with barriers only: ranks wait for each other where a real backend would, but move no data.

A collective is a barrier of pycoll's communicator, blocking or asynchronous as the call was, and torch's fake backend
fills its output from the rank's own input. A message has one element. Only the workloads' calls are implemented.
"""

import functools
from typing import Any

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import FakeProcessGroup

import pycoll

Tensors = list[torch.Tensor]


def init_process_group() -> None:
    """Makes a BarrierGroup the default group."""
    comm = pycoll.init()
    dist.Backend.register_backend("barriers", lambda *_: BarrierGroup(comm), devices=["cpu"])
    dist.init_process_group("barriers", store=dist.HashStore(), rank=comm.rank, world_size=comm.size)


class Work(dist.Work):
    """pending: the communicator's operation, or None after a blocking call."""

    def __init__(self, pending: Any, outputs: Tensors) -> None:
        super().__init__()
        self._pending, self._outputs = pending, outputs

    def wait(self, timeout: object = None) -> bool:
        if self._pending is not None:
            self._pending.wait()
        return True

    def get_future(self) -> torch.futures.Future[Tensors]:
        """Only DDP asks, and it waits at the end of the backward pass. Waiting there needs no further thread."""
        torch.autograd.Variable._execution_engine.queue_callback(self.wait)
        future: torch.futures.Future[Tensors] = torch.futures.Future()
        future.set_result(self._outputs)
        return future


class BarrierGroup(dist.ProcessGroup):
    def __init__(self, comm: pycoll.Communicator) -> None:
        super().__init__(comm.rank, comm.size)
        self.communicator, self._name = comm, ""
        self._fake = FakeProcessGroup._create_internal(comm.rank, comm.size)

    def getBackendName(self) -> str:
        return "barriers"

    def getGroupName(self) -> str:
        return self._name

    def setGroupName(self, name: str) -> None:
        self._name = name

    def _barrier(self, outputs: Tensors, opts: Any) -> Work:
        return Work(self.communicator.barrier(wait=not opts.asyncOp), outputs)

    allreduce = broadcast = _barrier

    def barrier(self, opts: Any) -> Work:
        return self._barrier([], opts)

    def allgather(self, outputs: list[Tensors], inputs: Tensors, opts: Any) -> Work:
        work = self._barrier(outputs[0], opts)
        self._fake.allgather(outputs, inputs)
        return work

    def all_gather_single(self, out: torch.Tensor, x: torch.Tensor, opts: Any) -> Work:
        return self.all_gather_single_coalesced([out], [x], opts)

    def all_gather_single_coalesced(self, outputs: Tensors, inputs: Tensors, opts: Any) -> Work:
        work = self._barrier(outputs, opts)
        for out, x in zip(outputs, inputs, strict=True):
            self._fake._allgather_base(out, x)
        return work

    def reduce_scatter_single(self, out: torch.Tensor, x: torch.Tensor, opts: Any) -> Work:
        return self.reduce_scatter_single_coalesced([out], [x], opts)

    def reduce_scatter_single_coalesced(self, outputs: Tensors, inputs: Tensors, opts: Any) -> Work:
        work = self._barrier(outputs, opts)
        for out, x in zip(outputs, inputs, strict=True):
            self._fake._reduce_scatter_base(out, x)
        return work

    def all_to_all_single(
        self, out: torch.Tensor, x: torch.Tensor, received: list[int], sent: list[int], opts: Any
    ) -> Work:
        work = self._barrier([out], opts)
        self._fake.alltoall_base(out, x, received, sent, opts)
        return work

    def send(self, tensors: Tensors, dst: int, tag: int) -> Work:
        return Work(self.communicator.send(_payload(tensors[0]), dst, tag=tag, wait=False), tensors)

    def recv(self, tensors: Tensors, src: int, tag: int) -> Work:
        # Uninitialized memory may hold NaNs or denormals, which would change the time of the arithmetic.
        tensors[0].data.copy_(_noise(tensors[0].shape))
        return Work(self.communicator.recv(_payload(tensors[0]), src, tag=tag, wait=False), tensors)


def _payload(x: torch.Tensor) -> torch.Tensor:
    """Integers travel whole, since a pipeline's stages agree on shapes by them before the first step."""
    return torch.zeros(1) if x.is_floating_point() else x


@functools.cache
def _noise(shape: torch.Size) -> torch.Tensor:
    """It is small, so that training stays finite where it stands in for a gradient."""
    return 1e-4 * torch.randn(shape)
