"""What Batches must know of the torch DataLoader that iterates over it, so that a run can resume at any batch.

A DataLoader tells its sampler nothing, but it takes batches ahead of the loop, and draws a seed for its workers from
torch's generator whenever an iteration begins. So Batches inspects its caller's frame.
"""

import hashlib
import random
import weakref
from types import FrameType
from typing import Any

import numpy as np

from ..runtime.torch_internals.data_loader import calling_loader
from .plan import Position

#: Loaders that were given a temporary generator, which they keep until they ask for their first batch.
_with_temporary_generator: weakref.WeakSet[Any] = weakref.WeakSet()


def loader_of(sampler: object, caller: FrameType, start: Position, member: int) -> Loader | None:
    """Returns the DataLoader whose iterator is calling ``iter(sampler)`` in the frame `caller`, or None."""
    loader = calling_loader(sampler, caller)
    return None if loader is None else Loader(loader, start, member)


class Loader:
    """Tracks one iteration of a torch DataLoader, and keeps its seeds reproducible when a run resumes.

    prefetches: the number of batches that the loader requests before it delivers the first.
    """

    def __init__(self, loader: Any, start: Position, member: int) -> None:
        import torch

        self._loader = weakref.ref(loader)
        self.begin()
        self.prefetches: int = loader.num_workers * (loader.prefetch_factor or 0)
        self.is_in_order: bool = not self.prefetches or getattr(loader, "in_order", True)
        # The seed is part of the generator's state, so a resumed run has the same.
        self._seed = torch.initial_seed()
        self._seeds_workers = bool(self.prefetches) and loader.generator is None and loader.worker_init_fn is None
        # Every run draws the workers' seed at the start of each epoch, or only of the first one with persistent
        # workers. At any other point only a resumed run would draw it, and its dropout would differ from then on.
        if loader.generator is None and (start.done or (start.epoch and loader.persistent_workers)):
            loader.generator = torch.Generator().manual_seed(_hash(self._seed, start.epoch, start.done, member))
            _with_temporary_generator.add(loader)

    def begin(self) -> None:
        """Removes the temporary generator that __init__ may have given the DataLoader to draw its workers' seed from.

        Called once the loader has drawn that seed.
        """
        loader = self._loader()
        if loader is not None and loader in _with_temporary_generator:
            _with_temporary_generator.discard(loader)
            loader.generator = None

    def task(self, samples: list[int], epoch: int) -> list[int]:
        """Returns a batch's sample indices for the DataLoader to send to a worker.

        If the loader has workers and the user does not seed them, the list also carries a seed for this batch.
        """
        return _Seeded(samples, _hash(self._seed, epoch, samples)) if self._seeds_workers else samples


class _Seeded(list[int]):
    """A list of sample indices that seeds the random generators of the DataLoader worker that unpickles it.

    So a batch's random numbers do not depend on which worker loads it, or on what that worker has loaded before.
    """

    def __init__(self, samples: list[int], seed: int) -> None:
        super().__init__(samples)
        self._seed = seed

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        return _seed_worker, (list(self), self._seed)


def _seed_worker(samples: list[int], seed: int) -> list[int]:
    import torch

    if torch.utils.data.get_worker_info() is not None:
        torch.default_generator.manual_seed(seed)
        random.seed(seed)
        # torch's generator takes the low half. The same seed would give both the same bits.
        np.random.seed(seed >> 32)
    return samples


def _hash(*values: object) -> int:
    return int.from_bytes(hashlib.blake2b(repr(values).encode(), digest_size=8).digest(), "little")
