"""Allocates GPU memory that all ranks of a node can access, by the first sharing method that passes a self-test."""

import logging
from collections.abc import Callable
from typing import Any

from .. import _core
from ..base.logger import log
from ..errors import DeviceError
from ..runtime.bootstrap.rendezvous import allgather_bytes
from ..runtime.messages.agreement import agreement

# Containers forbid opening another process's memory by its handle, but may allow passing a file descriptor.
_SHARE_BY_HANDLE, _SHARE_BY_FILE = "by handles", "as files"
_NOT_SHARED_MESSAGE = 'comm.empty(device="cuda") gives ordinary memory, which the other ranks cannot access'


class PeerAccess:
    """Allocates one communicator's shared GPU memory. All ranks, even across nodes, agree on one sharing method.

    The methods are opening a peer's memory by its handle, and passing a file descriptor.
    """

    def __init__(self, comm: Any) -> None:
        self._comm = comm
        # The working method, by the devices of all ranks.
        self._sharing_methods: dict[tuple[bytes, ...], str | None] = {}

    def allocate(self, nbytes: int, device: int) -> tuple[Any, bool]:
        """Returns a _core.PeerMemory of at least `nbytes`, and whether the node's ranks have opened it. Collective."""
        comm = self._comm
        devices = tuple(allgather_bytes(comm, str(device).encode() if _core.allows_direct() else b""))
        if not all(devices) and devices not in self._sharing_methods:
            self._sharing_methods[devices] = None
            self._log(logging.INFO, _NOT_SHARED_MESSAGE, [f"rank {devices.index(b'')}: PYCOLL_CUDA_DIRECT is 0"])
        is_first = devices not in self._sharing_methods
        nbytes = max(nbytes, _core.PeerTrial.bytes_for(comm.node_size) if is_first else 1)
        with agreement(comm, "empty"):  # One rank alone may lack the memory, or the device.
            ordinary = _core.PeerMemory(device, nbytes)
        failures: list[str] = []
        level = logging.INFO
        for method in (
            (_SHARE_BY_HANDLE, _SHARE_BY_FILE) if is_first else filter(None, [self._sharing_methods[devices]])
        ):
            allocated = [ordinary] if method == _SHARE_BY_HANDLE else []
            failure = self._open_peer_memory(allocated, lambda: _core.PeerMemory(device, nbytes, file=True))
            if is_first and not failure and (failure := self._self_test(allocated[0])):
                level = logging.WARNING
            if not failure:
                self._sharing_methods[devices] = method
                self._log(level, f"GPUs share their memory {method}", failures)
                return allocated[0], True
            failures.append(f"{method}: {failure}")
            self._stop_sharing(allocated)
        self._sharing_methods.setdefault(devices, None)
        self._log(logging.WARNING, _NOT_SHARED_MESSAGE, failures)
        return ordinary, False

    def _open_peer_memory(self, allocated: list[Any], make: Callable[[], Any]) -> str:
        """Shares GPU memory with the node's other ranks, and opens their memory. Returns an error message or "".

        This rank shares `allocated[0]`. If the list is empty, the result of make() is appended first.
        """
        comm = self._comm
        offer = bytearray()

        def make_offer() -> None:
            if not allocated:
                allocated.append(make())
            offer.extend(allocated[0].offer())

        if failure := self._run_on_all_ranks(make_offer):
            return failure
        offers = allgather_bytes(comm, bytes(offer))
        return self._run_on_all_ranks(
            lambda: allocated[0].open([offers[rank] for rank in comm._roster.neighbours(comm.rank)])
        )

    def _self_test(self, memory: Any) -> str:
        comm = self._comm
        trial = _core.PeerTrial(memory, comm._roster.neighbours(comm.rank), comm.node_rank, comm.timeout)
        return (
            self._run_on_all_ranks(trial.prepare)
            or self._run_on_all_ranks(trial.transfer)
            or self._run_on_all_ranks(trial.verify)
        )

    def _run_on_all_ranks(self, step: Callable[[], None]) -> str:
        """Runs `step` on all ranks, then a barrier. Returns the error of the lowest rank that had one, or ""."""
        failure = ""
        try:
            step()
        except DeviceError as error:
            failure = f"rank {self._comm.rank}: {error}"
        return next(filter(None, allgather_bytes(self._comm, failure.encode())), b"").decode()

    def _stop_sharing(self, allocated: list[Any]) -> None:
        for memory in allocated:
            memory.close()
        allgather_bytes(self._comm, b"")  # Waits until all ranks have closed it.
        for memory in allocated:
            memory.withdraw()

    def _log(self, level: int, consequence: str, failures: list[str]) -> None:
        if failures and self._comm.rank == 0:
            log.log(level, "%s; %s", consequence, "; ".join(failures))
