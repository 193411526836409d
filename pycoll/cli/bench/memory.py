"""Allocates the arrays of a measurement: private or symmetric, on the host or on a CUDA device, in place or not."""

import argparse
from collections.abc import Callable
from typing import Any

import numpy as np

from ...base.device_arrays import has_kernels
from ...comm import Communicator
from ...errors import InvalidArgument
from .case import IN_PLACE, Case, Collective, fill


class Memory:
    """Allocates a benchmark's arrays as --dtype, --device and --symmetric ask.

    Raises InvalidArgument if they need torch, a GPU or pycoll's CUDA module, and this rank lacks it.
    """

    def __init__(self, comm: Communicator, arguments: argparse.Namespace) -> None:
        self._comm, self._symmetric = comm, arguments.symmetric
        self._dtype = arguments.dtype
        self._torch: Any = None  # NumPy has neither devices nor bfloat16.
        self.gpu: int | None = None
        self.synchronize: Callable[[], Any] | None = None
        if arguments.device == "cuda" or arguments.dtype == "bfloat16":
            try:
                import torch
            except ImportError as error:
                what = "--device cuda" if arguments.device == "cuda" else "bfloat16"
                raise InvalidArgument(f"{what} needs the package torch ({error}): pip install torch") from None
            self._torch, self._dtype = torch, getattr(torch, arguments.dtype)
        if arguments.device == "cuda":
            self._choose_gpu()

    @property
    def gpu_name(self) -> str | None:
        return None if self.gpu is None else self._torch.cuda.get_device_name(self.gpu)

    def arrays(self, case: Case, collective: Collective) -> tuple[Any, Any]:
        """Returns the filled input array and the output array for pycoll's call. Collective.

        Either is None if this rank has no such array.
        """
        allocate = self._allocate_symmetric if self._symmetric else self._allocate
        send, recv = map(allocate, collective.counts(case))
        return _prepare_arrays(case, send, recv, case.rank * case.share if collective.per_rank else 0)

    def arrays_for_mpi(self, case: Case, collective: Collective) -> tuple[Any, Any]:
        send, recv = map(self._allocate, collective.counts(case))
        # In place, MPI leaves the result of a reduce-scatter at the start of the array.
        in_own_chunk = collective.per_rank and not collective.reduces
        return _prepare_arrays(case, send, recv, case.rank * case.share if in_own_chunk else 0)

    def _choose_gpu(self) -> None:
        cuda = self._torch.cuda
        if not cuda.is_available():
            raise InvalidArgument(f"--device cuda needs a GPU, but torch {self._torch.__version__} finds none")
        if not has_kernels():
            raise InvalidArgument("--device cuda needs pycoll's CUDA module, which is missing: see pycoll doctor")
        self.gpu = self._comm.node_rank % cuda.device_count()
        cuda.set_device(self.gpu)
        self.synchronize = cuda.synchronize

    @property
    def _device(self) -> str:
        return "cpu" if self.gpu is None else f"cuda:{self.gpu}"

    def _allocate(self, count: int | None) -> Any:
        if count is None:
            return None
        if self._torch:
            return self._torch.empty(count, dtype=self._dtype, device=self._device)
        return np.empty(count, self._dtype)

    def _allocate_symmetric(self, count: int | None) -> Any:
        # Every rank must allocate, also where only the root needs the memory.
        largest = np.array([count or 0])
        self._comm.allreduce(largest, op="max")
        dtype = self._dtype if self._torch else np.dtype(self._dtype)
        array = self._comm.empty(int(largest[0]), dtype, device=self._device)
        return None if count is None else array[:count]


def _prepare_arrays(case: Case, send: Any, recv: Any, offset: int) -> tuple[Any, Any]:
    """Zeroes the output and fills the input. In place, the smaller array becomes a view of the larger at `offset`."""
    if recv is not None:
        recv[:] = 0
    if case.placement == IN_PLACE and send is not None and recv is not None:
        if len(send) <= len(recv):
            send = recv[offset : offset + len(send)]
        else:
            recv = send[offset : offset + len(recv)]
    if send is not None:
        fill(case, send)
    return send, recv
