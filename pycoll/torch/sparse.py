"""Sums sparse tensors by gathering every rank's elements, and adding those with equal indices."""

import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import numpy as np
import torch

from ..comm import Communicator
from ..comm.internal import call
from ..errors import Error, InvalidArgument, MismatchError
from ..runtime.torch_internals.modes import unobserved
from .reduce_op import name_of
from .staging import KNOWN, Staging, can_reach

_TYPES = sorted(KNOWN, key=str)


def allreduce(comm: Communicator, tensors: list[torch.Tensor], opts: Any, staging: Staging) -> Callable[..., Any]:
    """Returns a function that starts the all-reduce (sum) of sparse COO tensors.

    Their shapes must be equal on all ranks, but their numbers of stored elements may differ.
    """
    x = tensors[0]
    is_known = x.layout is torch.sparse_coo and (x.is_cpu or x.is_cuda) and x.dtype in KNOWN
    if not is_known or name_of(opts.reduceOp) != "sum":
        raise InvalidArgument(
            f"all_reduce: got a {x.layout} tensor on {x.device}, wanted SUM of torch.sparse_coo on cpu or cuda"
        )
    for tensor in tensors:
        staging.await_values(tensor, is_written=True)
    mine = sum(tensors[1:], x).detach()
    total = _SparseSumWork(comm, (mine if can_reach(x) else mine.cpu()).coalesce())
    staging.copy_later(x, lambda: total.result().to(x.device))
    for other in tensors[1:]:
        staging.copy_later(other, x)
    return total.start


class _SparseSumWork:
    """The Work of a sparse all-reduce, which consists of two consecutive allgathers.

    The first gathers each rank's header: its number of stored elements, shape and dtype. The second gathers the
    elements' indices and values.
    """

    def __init__(self, comm: Communicator, mine: torch.Tensor) -> None:
        self._comm, self._shape, self._sparse_dims, self._dtype = comm, mine.shape, mine.sparse_dim(), mine.dtype
        self._own_header = np.array([mine._nnz(), *mine.shape, self._sparse_dims, _TYPES.index(mine.dtype)])
        self._headers = np.empty((comm.size, len(self._own_header)), self._own_header.dtype)
        # A record is the indices and the values of one element.
        self._widths = [8 * self._sparse_dims, mine.shape[self._sparse_dims :].numel() * mine.element_size()]
        parts = zip((mine.indices().t(), mine.values()), self._widths, strict=True)
        self._records = torch.cat([_cast(part, torch.uint8).view(mine._nnz(), width) for part, width in parts], 1)
        self._lock = threading.RLock()
        self._records_work: Any = None

    def start(self, timeout: float | None, wait: bool = True) -> _SparseSumWork:
        self._timeout = timeout
        options = {"timeout": timeout, "runs_alone": True}
        self._header_work = call(
            self._comm, "allgather", self._own_header, self._headers, self._headers, False, **options
        )
        # A blocking call chains the two as well, or a signal handler's collective could come between them.
        if self._records.is_cpu:
            self._when_done(lambda: None)
        else:
            self._ensure_records_work()  # Only this thread has the stream.
        if wait:
            self.wait()
        return self

    def _ensure_records_work(self) -> Any:
        """Waits for the headers' allgather, then returns the Work of the elements' allgather, which it starts once."""
        self._header_work.wait()
        with self._lock:
            self._records_work = self._records_work or unobserved(self._start_gathering_records)
        return self._records_work

    def _start_gathering_records(self) -> Any:
        if (self._headers[:, 1:] != self._own_header[1:]).any():
            kinds = [f"{_TYPES[int(kind)]}{shape}, {rows} sparse" for _, *shape, rows, kind in self._headers.tolist()]
            raise MismatchError(f"all_reduce: ranks have sparse tensors of different shapes or types: {kinds}")
        counts, width = self._headers[:, 0], sum(self._widths)
        out = self._records.new_empty(int(counts.sum()), width)
        options = {"counts": (counts * width).tolist(), "timeout": self._timeout, "runs_next": True}
        return call(self._comm, "allgather", self._records, out, out, False, **options)

    def wait(self, timeout: float | None = None) -> None:
        self._header_work.wait(timeout)
        self._ensure_records_work().wait(timeout)

    def done(self) -> bool:
        with suppress(Error):
            return self._header_work.done() and self._ensure_records_work().done()
        return True

    def exception(self) -> BaseException | None:
        try:
            return self._ensure_records_work().exception()
        except Error as error:
            return error

    def _when_done(self, callback: Callable[[], object]) -> None:
        def follow() -> None:
            try:
                self._ensure_records_work()._when_done(callback)
            except Error:
                callback()

        self._header_work._when_done(follow)

    _deliver_by = _when_done

    def result(self) -> torch.Tensor:
        indices, values = self._records_work.result().split(self._widths, 1)
        return torch.sparse_coo_tensor(
            _cast(indices, torch.int64).view(len(indices), self._sparse_dims).t(),
            _cast(values, self._dtype).view(len(values), *self._shape[self._sparse_dims :]),
            self._shape,
            check_invariants=False,
        ).coalesce()


def _cast(tensor: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    """Returns a flat, aligned copy of the tensor's bytes as another type."""
    flat = tensor.new_empty(tensor.numel())
    flat.view(tensor.shape).copy_(tensor)
    return flat.view(dtype)
