"""Collectives on Python objects. Ranks exchange the sizes first, and then the bytes that pickling.py produces."""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from ... import _core
from ...errors import InvalidArgument
from .communicator import Communicator
from .pickling import dumps, loads


class ObjectCollectives(_core.Communicator):
    """Collectives on picklable objects. The data of arrays and tensors inside them is sent without pickling.

    CUDA tensors arrive on the receiver's current device, or on the CPU if it has no GPU.
    If a rank's object cannot be pickled, that rank raises pickle's exception and the others raise InvalidArgument.
    timeout: seconds that each underlying operation may take; None: the communicator's.
    """

    def broadcast_object(self: Communicator, thing: Any = None, root: int = 0, *, timeout: float | None = None) -> Any:
        """Returns rank `root`'s object on every rank. The other ranks' `thing` is ignored. Collective."""
        packed = _PickledObject(self, "broadcast_object", lambda: dumps(thing)) if self.rank == root else None
        size = np.array([packed.size if packed else 0], np.int64)
        self.broadcast(size, root, timeout=timeout)
        _raise_pickling_error(self, [int(size[0])], root, packed, timeout)
        message = packed.message if packed else np.empty(int(size[0]), np.uint8)
        self.broadcast(message, root, timeout=timeout)
        return thing if packed else loads(message)

    def allgather_object(self: Communicator, thing: Any, *, timeout: float | None = None) -> list[Any]:
        """Returns every rank's object, in rank order, on every rank. Collective."""
        packed = _PickledObject(self, "allgather_object", lambda: dumps(thing))
        counts = _gather_sizes(self, packed, timeout)
        return _unpickle_all(self.allgather(packed.message, counts=counts, timeout=timeout), counts)

    def gather_object(
        self: Communicator, thing: Any, root: int = 0, *, timeout: float | None = None
    ) -> list[Any] | None:
        """Returns every rank's object, in rank order, on rank `root`; None on the others. Collective."""
        packed = _PickledObject(self, "gather_object", lambda: dumps(thing))
        counts = _gather_sizes(self, packed, timeout)
        everything = self.gather(packed.message, root=root, counts=counts, timeout=timeout)
        return _unpickle_all(everything, counts) if self.rank == root else None

    def scatter_object(
        self: Communicator, things: Sequence[Any] | None = None, root: int = 0, *, timeout: float | None = None
    ) -> Any:
        """Returns item r of `root`'s `things` (one per rank) on rank r. Others' `things` are ignored. Collective."""
        messages: list[np.ndarray] = []

        def pack() -> np.ndarray:
            count = len(things) if isinstance(things, Sequence) else type(things).__name__
            if count != self.size:
                raise InvalidArgument(
                    f"scatter_object: rank {self.world_rank(self.rank)} got {count} objects, wanted {self.size}"
                )
            messages.extend(dumps(thing) for thing in things or ())
            return np.concatenate(messages)

        packed = _PickledObject(self, "scatter_object", pack) if self.rank == root else None
        sizes = np.zeros(self.size, np.int64)
        if packed:
            sizes[:] = packed.size if packed.error else [message.size for message in messages]
        self.broadcast(sizes, root, timeout=timeout)
        _raise_pickling_error(self, sizes[:1].tolist(), root, packed, timeout)
        received = np.empty(int(sizes[self.rank]), np.uint8)
        self.scatter(packed.message if packed else None, received, root, counts=sizes.tolist(), timeout=timeout)
        return loads(received)


def _gather_sizes(comm: Communicator, packed: _PickledObject, timeout: float | None) -> list[int]:
    """Gathers the size of every rank's message. Raises on all ranks if one could not pickle its object."""
    sizes = comm.allgather(np.array([packed.size], np.int64), timeout=timeout).tolist()
    _raise_pickling_error(comm, sizes, 0, packed, timeout)
    return sizes


def _raise_pickling_error(
    comm: Communicator, sizes: list[int], first: int, packed: _PickledObject | None, timeout: float | None
) -> None:
    """Raises on all ranks if one could not pickle its object, which it signals by a negative size. Collective.

    sizes: the message sizes of consecutive ranks, starting with rank `first`.
    """
    refused = next((i for i, size in enumerate(sizes) if size < 0), None)
    if refused is None:
        return
    root = first + refused
    text = packed.message if packed and comm.rank == root else np.empty(-sizes[refused], np.uint8)
    comm.broadcast(text, root, timeout=timeout)
    raise (packed and packed.error) or InvalidArgument(text.tobytes().decode())


class _PickledObject:
    """A pickled object as a byte array, `message`.

    If pickling failed, `message` is the error's text instead, and `size` is negative.
    """

    def __init__(self, comm: Communicator, operation: str, pack: Callable[[], np.ndarray]) -> None:
        self.error: Exception | None = None
        try:
            self.message = pack()
            self.size = self.message.size
        except Exception as error:
            self.error = error
            why = f"{operation}: rank {comm.world_rank(comm.rank)} failed: {type(error).__name__}: {error}"
            text = str(error) if isinstance(error, InvalidArgument) else why
            self.message = np.frombuffer(text.encode(), np.uint8).copy()
            self.size = -self.message.size


def _unpickle_all(everything: np.ndarray, sizes: Sequence[int]) -> list[Any]:
    return [loads(message) for message in np.split(everything, np.cumsum(sizes)[:-1])]


__all__ = ["ObjectCollectives"]
