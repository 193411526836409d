"""Memory on the devices of a node's ranks that all of them reach, by the first way that has passed a trial."""

import logging
from collections.abc import Callable
from typing import Any

from .. import _core
from ..base.logger import log
from ..errors import DeviceError
from ..runtime.bootstrap.rendezvous import allgather_bytes
from ..runtime.messages.agreement import agreement

# Containers let nobody open another's memory by its handle, but may pass on a file.
_HANDLES, _FILES = "by handles", "as files"
_ORDINARY = 'comm.empty(device="cuda") gives ordinary memory, which the other ranks cannot access'


class PeerAccess:
    """Of one communicator. All ranks decide together, also those of other nodes."""

    def __init__(self, comm: Any) -> None:
        self._comm = comm
        self._ways: dict[tuple[bytes, ...], str | None] = {}  # that works, by the devices of all ranks

    def allocate(self, nbytes: int, device: int) -> tuple[Any, bool]:
        """A _core.PeerMemory of at least `nbytes` bytes, and whether the node's ranks have it open. Collective."""
        comm = self._comm
        devices = tuple(allgather_bytes(comm, str(device).encode() if _core.allows_direct() else b""))
        if not all(devices) and devices not in self._ways:
            self._ways[devices] = None
            self._log(logging.INFO, _ORDINARY, [f"rank {devices.index(b'')}: PYCOLL_CUDA_DIRECT is 0"])
        is_first = devices not in self._ways
        nbytes = max(nbytes, _core.PeerTrial.bytes_for(comm.node_size) if is_first else 1)
        with agreement(comm, "empty"):  # which one rank alone may not have: too little memory, or no such device
            ordinary = _core.PeerMemory(device, nbytes)
        failures: list[str] = []
        level = logging.INFO
        for way in (_HANDLES, _FILES) if is_first else filter(None, [self._ways[devices]]):
            made = [ordinary] if way == _HANDLES else []
            failure = self._open(made, lambda: _core.PeerMemory(device, nbytes, file=True))
            if is_first and not failure and (failure := self._try(made[0])):
                level = logging.WARNING
            if not failure:
                self._ways[devices] = way
                self._log(level, f"GPUs share their memory {way}", failures)
                return made[0], True
            failures.append(f"{way}: {failure}")
            self._withdraw(made)
        self._ways.setdefault(devices, None)
        self._log(logging.WARNING, _ORDINARY, failures)
        return ordinary, False

    def _open(self, made: list[Any], make: Callable[[], Any]) -> str:
        """Ranks open each other's memory: that in `made`, or a new one that is put there. Returns a failure, or ""."""
        comm = self._comm
        offer = bytearray()

        def make_offer() -> None:
            if not made:
                made.append(make())
            offer.extend(made[0].offer())

        if failure := self._step(make_offer):
            return failure
        offers = allgather_bytes(comm, bytes(offer))
        return self._step(lambda: made[0].open([offers[rank] for rank in comm._roster.neighbours(comm.rank)]))

    def _try(self, memory: Any) -> str:
        comm = self._comm
        trial = _core.PeerTrial(memory, comm._roster.neighbours(comm.rank), comm.node_rank, comm.timeout)
        return self._step(trial.prepare) or self._step(trial.transfer) or self._step(trial.verify)

    def _step(self, step: Callable[[], None]) -> str:
        """Ends with a barrier. Returns the failure of the lowest rank that had one, or ""."""
        failure = ""
        try:
            step()
        except DeviceError as error:
            failure = f"rank {self._comm.rank}: {error}"
        return next(filter(None, allgather_bytes(self._comm, failure.encode())), b"").decode()

    def _withdraw(self, made: list[Any]) -> None:
        for memory in made:
            memory.close()
        allgather_bytes(self._comm, b"")  # all have
        for memory in made:
            memory.withdraw()

    def _log(self, level: int, consequence: str, failures: list[str]) -> None:
        if failures and self._comm.rank == 0:
            log.log(level, "%s; %s", consequence, "; ".join(failures))
