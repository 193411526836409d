"""Mocks that count pycoll's calls while it runs on torch's meta tensors, which have a shape but no data."""

import weakref
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from pycoll import _core
from pycoll.codec import factored_bucket, low_rank, most_bytes
from pycoll.codec.feedback import Feedback
from pycoll.torch.ddp.compression_hook import HookState
from pycoll.torch.payloads import slices
from pycoll.training.gradients import zero_weights

#: The kernels that each method of _core.LowRank launches for 32 matrices. tests/workers/device_low_rank.py checks it.
LOW_RANK_KERNELS = {"add_gradients": 3, "scale_short": 1, "orthonormalize": 12, "round_long": 1, "make_guesses": 2}
_CHUNKS_OF_KERNEL = 16
_OWN_COLLECTIVE = 4  # On the CUDA mock, pycoll's own all-reduce with Elias launches two kernels and two copies.
_ALLOCATIONS = {"empty", "empty_like", "new_empty", "empty_strided", "_unsafe_view"}
_WAITS = {"_local_scalar_dense", "nonzero"}

counts: Counter[str] = Counter()


class Operations(TorchDispatchMode):
    """Counts torch's operations, of which each is taken for one kernel, and follows the memory of their results."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.held = self.peak = 0
        self._known: weakref.WeakSet[Any] = weakref.WeakSet()

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name, result = function.overloadpacket.__name__, function(*args, **(kwargs or {}))
        is_free = function.is_view or name in _ALLOCATIONS
        counts["waits" if name in _WAITS else "views" if is_free else "torch kernels"] += 1
        if not (function.is_view or function._schema.is_mutable):
            for x in tree_leaves(result):
                if isinstance(x, torch.Tensor) and x.is_meta and (storage := x.untyped_storage()) not in self._known:
                    self._known.add(storage)
                    self._add(storage.nbytes())
                    weakref.finalize(storage, self._add, -storage.nbytes())
        return result

    def _add(self, nbytes: int) -> None:
        self.held += nbytes
        self.peak = max(self.peak, self.held)


def _launch(items: int = 1, of_kernel: int = _CHUNKS_OF_KERNEL, steps: int = 1) -> None:
    counts["core kernels"] += steps * -(-items // of_kernel)


class _Payloads:
    def __init__(self, like: torch.Tensor) -> None:
        self.takes_halves = lambda core: True
        self.bytes = lambda core, count: -(-core.most_bytes(count) // 16) * 16
        self.encode = lambda core, x, residual, parts, *_: _launch(len(parts))
        self.sum = lambda core, out, own, residual, offsets, *_: _launch(len(offsets))
        self.sum_arrays = lambda out, terms, divisor: _launch(len(terms))
        self.decode = lambda core, out, parts, wire: _launch(len(parts))


class _LowRank:
    """The real class plans the arrays, which needs no memory."""

    def __init__(self, shapes: list[Any], *settings: Any) -> None:
        self._real, self._matrices = _core.LowRank(shapes, *settings), len(shapes)

    def __getattr__(self, name: str) -> Any:
        if name not in LOW_RANK_KERNELS:
            return getattr(self._real, name)
        return lambda *_: _launch(self._matrices, 32, LOW_RANK_KERNELS[name])


class _ZeroCounts:
    """torch counts each matrix in at most one kernel, and their stack is read without a wait."""

    are_on_gpu = True

    def __init__(self, matrices: list[torch.Tensor]) -> None:
        counts["torch kernels"] += len(matrices) + 1
        self.zeros = lambda: [0] * len(matrices)


class _Finished(dist.Work):
    def __init__(self, tensors: Any = None) -> None:
        super().__init__()
        self._tensors = tensors

    def wait(self, timeout: Any = None) -> bool:
        return True

    def done(self) -> bool:
        return True

    def get_future(self) -> Any:
        future: Any = torch.futures.Future()
        future.set_result(self._tensors)
        return future


class _Group(dist.ProcessGroup):
    """Stands for NCCL between two machines, or within one. "wire" counts the bytes that this rank's machine sends."""

    def _count(self, wire: int) -> None:
        counts["collectives"] += 1
        if self is dist.group.WORLD:
            counts.update({"between machines": 1, "wire": wire})

    def allreduce(self, tensors: Any, *_: Any) -> _Finished:  # type: ignore[override]
        self._count(tensors[0].nbytes)
        return _Finished(tensors)

    def alltoall_base(self, out: Any, x: Any, received: Any, sent: Any, *_: Any) -> _Finished:  # type: ignore[override]
        gpus = self.size() // 2
        self._count(gpus * sum(sent[:gpus]) * x.itemsize)
        return _Finished()

    def _allgather_base(self, out: Any, x: Any, *_: Any) -> _Finished:  # type: ignore[override]
        self._count(x.nbytes)
        return _Finished()

    all_to_all_single, all_gather_single = alltoall_base, _allgather_base  # type: ignore[assignment]

    def send(self, tensors: Any, peer: int, tag: int) -> _Finished:  # type: ignore[override]
        gpus = self.size() // 2
        counts.update(messages=1, wire=gpus * tensors[0].nbytes * (peer < gpus))
        return _Finished()

    def recv(self, *_: Any) -> _Finished:  # type: ignore[override]
        counts["messages"] += 1
        return _Finished()


class Communicator:
    """Stands for pycoll's own between two machines with one GPU each. Its thread waits for the GPU in each call."""

    rank, size, transport, timeout = 1, 2, "tcp", None

    def allreduce(self, x: Any, op: str, *, codec: Any, feedback: Any, wait: bool, **options: Any) -> Any:
        if codec.needs_matrices:
            return codec.allreduce(self, x, x, feedback, wait, op=op, **options)
        elements = sum(each.numel() for each in (x if isinstance(x, list) else [x]))
        counts.update({"collectives": 1, "between machines": 1, "core kernels": _OWN_COLLECTIVE})
        counts["wire"] += most_bytes(codec, elements)
        return _Finished()

    def dup(self) -> Communicator:
        return Communicator()

    def close(self) -> None:
        """It holds nothing."""


@contextmanager
def two_machines(gpus: int) -> Iterator[None]:
    """Makes this process the last rank of two machines, and lets pycoll take meta tensors for a GPU's."""

    def gather_hosts(every: list[Any], own: Any, group: Any) -> None:
        every[:] = [(*own[:-1], f"host{i // gpus}") if isinstance(own, tuple) else own for i in range(2 * gpus)]

    def make_feedback(self: Feedback, *, residual: Any = None, make: Callable[..., None] = Feedback.__init__) -> None:
        make(self)  # The core cannot borrow a meta tensor.
        self.residual = residual

    if not hasattr(dist.Backend, "COUNTING"):
        dist.Backend.register_backend("counting", lambda _, rank, size, __: _Group(rank, size), devices=["cuda"])  # type: ignore[call-arg]
    dist.init_process_group("counting", store=dist.HashStore(), rank=2 * gpus - 1, world_size=2 * gpus)
    with ExitStack() as stack, torch.no_grad():
        stack.callback(dist.destroy_process_group)
        for owner, name, mock in (
            (dist, "all_gather_object", gather_hosts),
            (Feedback, "__init__", make_feedback),
            (HookState, "_travels_by", lambda self, group: True),
            (slices, "_core", SimpleNamespace(Payloads=_Payloads)),
            (factored_bucket, "_core", SimpleNamespace(LowRank=_LowRank)),
            (zero_weights, "_Counts", _ZeroCounts),
            (low_rank, "check_storage", lambda *_: None),
            (low_rank, "plain_arithmetic", lambda like: torch.autocast("cpu", enabled=False)),
        ):
            stack.enter_context(patch.object(owner, name, mock))
        yield
