"""What jobs do in a step. Each result must be that of the members before the step, or of those after it."""

import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from cuda_stand_in import arrays, cupy_arrays
from torch.nn.parallel import DistributedDataParallel

import pycoll
import pycoll.torch


class Workload:
    comm: Any  # that has the members of now
    collectives = 1  # on the device in a step, at least

    def __init__(self, comm: pycoll.Communicator, count: int) -> None:
        self._rank, self._count = comm.rank, count

    def numbers(self, member: int, step: int) -> np.ndarray:
        """No sum of other members, or with numbers of another step, is like the right one."""
        return (np.arange(self._count) % 7 + 1.0) * 2**member * (1 + 100 * step)

    def step(self, step: int) -> np.ndarray:
        before = self.comm.members
        got = self._compute(step)
        wanted = [self._wanted(members, step) for members in (before, self.comm.members)]
        # A mean is rounded, and so are the few steps of a parameter. Wrong ones are off by more than 1e-4.
        right = any(np.allclose(got, each, rtol=1e-12, atol=0) for each in wanted)
        assert right, f"step {step}: got {got[:: len(got) // 5]}, wanted {[each[:: len(got) // 5] for each in wanted]}"
        return got

    def _compute(self, step: int) -> np.ndarray:
        raise NotImplementedError

    def _wanted(self, members: list[int], step: int) -> np.ndarray:
        return np.mean([self.numbers(member, step) for member in members], axis=0)


class Means(Workload):
    """An allreduce in place, of an array that a side stream writes late and another stream reads."""

    def __init__(self, kind: str, wait: bool, comm: pycoll.Communicator, count: int, _: str) -> None:
        super().__init__(comm, count)
        self.comm, self._kind, self._wait = pycoll.ContinuingCommunicator(comm), kind, wait
        cupy_arrays.install()
        self._streams = [torch.cuda.Stream() if kind == "torch" else cupy_arrays.Stream() for _ in range(2)]

    def _compute(self, step: int) -> np.ndarray:
        writing, reading = self._streams
        x, memory = self._array(writing)
        arrays.call_on(arrays.handle_of(memory.stream), lambda: time.sleep(0.005))
        memory.set(self.numbers(self._rank, step))
        if self._kind == "streamless":
            writing.synchronize()
        work = self.comm.allreduce(x, "avg", wait=self._wait)
        if not self._wait:
            if self._kind in ("torch", "cupy"):
                memory = memory.on(self._use(reading))
            work.wait()
        return memory.get()

    def _use(self, stream: Any) -> Any:
        if self._kind == "torch":
            torch.cuda.set_stream(stream)
            return stream.cuda_stream
        stream.use()
        return stream

    def _array(self, stream: Any) -> tuple[Any, arrays.DeviceArray]:
        """What the operation is given, and its memory."""
        stream = self._use(stream)
        if self._kind == "torch":
            x = torch.zeros(self._count, dtype=torch.float64, device="cuda")
            return x, arrays.DeviceArray.of(x, stream)
        own = arrays.PER_THREAD if self._kind == "per-thread" else stream
        memory = arrays.DeviceArray(np.zeros(self._count), self._rank, own)
        if self._kind == "streamless":
            return SimpleNamespace(__cuda_array_interface__=memory.__cuda_array_interface__ | {"stream": None}), memory
        return cupy_arrays.ndarray(memory) if self._kind == "cupy" else memory, memory


class EncodedSums(Workload):
    """By a codec that sends every element, so that the residual must stay 0 and the sum is exact."""

    def __init__(self, comm: pycoll.Communicator, count: int, _: str) -> None:
        super().__init__(comm, count)
        self.comm, self._feedback = pycoll.ContinuingCommunicator(comm), pycoll.Feedback()

    def _compute(self, step: int) -> np.ndarray:
        x = torch.from_numpy(self.numbers(self._rank, step)).float().cuda()
        codec = pycoll.TopK(ratio=1.0, exact=True)
        return self.comm.allreduce(x, codec=codec, feedback=self._feedback, wait=False).result().cpu().numpy()

    def _wanted(self, members: list[int], step: int) -> np.ndarray:
        return np.sum([self.numbers(member, step) for member in members], axis=0)


class Broadcasts(Workload):
    """From the last member. If that is lost, the arrays are as they were, and the next one's is sent."""

    def __init__(self, comm: pycoll.Communicator, count: int, _: str) -> None:
        super().__init__(comm, count)
        self.comm = pycoll.ContinuingCommunicator(comm)

    def _compute(self, step: int) -> np.ndarray:
        x = torch.from_numpy(self.numbers(self._rank, step)).cuda()
        while True:
            with suppress(pycoll.PeerFailed):
                return self.comm.broadcast(x, self.comm.size - 1).cpu().numpy()

    def _wanted(self, members: list[int], step: int) -> np.ndarray:
        return self.numbers(members[-1], step)


class Linear(torch.nn.Module):
    """Its gradient is its input."""

    def __init__(self, count: int) -> None:
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(count, dtype=torch.float64, device="cuda"))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return (self.weight * x).sum()


class Training(Workload):
    """Gradient ascent with a learning rate of 1: the parameter is the sum of all steps' means."""

    def __init__(self, kind: str, comm: pycoll.Communicator, count: int, folder: str) -> None:
        super().__init__(comm, count)
        self._net = Linear(count)
        self._model: Any = self._net
        self._optimizer: Any = torch.optim.SGD(self._net.parameters(), lr=1, maximize=True, foreach=False)
        self._kind, self._before, self._now = kind, np.zeros(count), np.zeros(count)
        self.collectives = {"sharded": 2, "synchronized": 2}.get(kind, 1)
        how: dict[str, Any] = {"comm": comm, "on_failure": "continue"}
        if kind == "hook":
            store = dist.FileStore(f"{folder}/store", comm.size)
            dist.init_process_group("pycoll", store=store, rank=comm.rank, world_size=comm.size)
            self._model = DistributedDataParallel(self._net, broadcast_buffers=False)
            self._state = pycoll.torch.state(codec=None, on_failure="continue")
            self._model.register_comm_hook(self._state, pycoll.torch.compress_hook)
        elif kind == "local":
            self._optimizer = pycoll.LocalSGD(self._optimizer, sync_every=1, **how)
        else:
            wrap = pycoll.DistributedOptimizer if kind == "distributed" else pycoll.ShardedOptimizer
            self._optimizer = wrap(self._optimizer, **how)

    @property
    def comm(self) -> Any:  # type: ignore[override]
        return self._state.communicator if self._kind == "hook" else self._optimizer._comm

    def _compute(self, step: int) -> np.ndarray:
        self._optimizer.zero_grad()
        self._model(torch.from_numpy(self.numbers(self._rank, step)).cuda()).backward()
        if self._kind == "synchronized":
            self._optimizer.synchronize()
        self._optimizer.step()
        self._before, self._now = self._now, self._net.weight.detach().cpu().numpy()
        return self._now

    def _wanted(self, members: list[int], step: int) -> np.ndarray:
        return self._before + super()._wanted(members, step)


WORKLOADS: dict[str, Callable[..., Workload]] = {
    **{kind: partial(Training, kind) for kind in ("distributed", "sharded", "synchronized", "local", "hook")},
    **{kind: partial(Means, kind, True) for kind in ("torch", "cupy", "plain")},
    **{f"{kind}-async": partial(Means, kind, False) for kind in ("torch", "cupy", "plain", "per-thread", "streamless")},
    "encoded": EncodedSums,
    "broadcast": Broadcasts,
}
