"""A receiver's blocks. Updates are written as they arrive, and an undo log restores the old weights after a failure."""

from collections.abc import Callable, Sequence
from functools import partial

import numpy as np

from ...base.device_arrays import raise_version
from .blocks import Block
from .sender import Delta

# A receiver has no room for a second copy, so it gives up a log that outgrows both of these.
LOG_SHARE, LEAST_LOG_BYTES = 1 / 8, 4 << 20


class Receiver:
    def __init__(self, blocks: Sequence[Block]) -> None:
        self._blocks = blocks
        self._old = [block.digests() for block in blocks]
        self._current = list(self._old)
        self._wanted: list[int] = []
        self._log: list[Callable[[], None]] = []
        self._log_bytes_left = max(LEAST_LOG_BYTES, LOG_SHARE * sum(block.nbytes for block in blocks))

    def apply(self, i: int, delta: Delta) -> None:
        """Applies the delta of block i if its old digest matches. It must be called for every block, in order."""
        block = self._blocks[i]
        self._wanted.append(delta.new)
        if delta.patch and self._has_digest(i, delta.old):
            block.patch(delta.patch, 1, delta.new)
            self._log_undo(partial(block.patch, delta.patch, -1, delta.old), len(delta.patch))
            self._current[i] = block.digests()

    def replace(self, i: int, content: np.ndarray) -> None:
        block = self._blocks[i]
        if self._log_bytes_left >= 0:
            saved = block.save()
            self._log_undo(partial(block.restore, saved), len(saved) * block.nbytes)
        block.write(content)
        self._current[i] = block.digests()

    def missing(self) -> list[bool]:
        """Returns for each block whether it differs from the root's."""
        for i, (block, digest) in enumerate(zip(self._blocks, self._wanted, strict=False)):
            if block.is_shared and set(self._current[i]) != {digest}:  # Another receiver may have finished it since.
                self._current[i] = block.digests()
        return [not self._has_digest(i, digest) for i, digest in enumerate(self._wanted)]

    def is_complete(self) -> bool:
        return len(self._wanted) == len(self._blocks) and not any(self.missing())

    def raise_versions(self) -> None:
        """Increments the version counters of changed tensors, so that autograd rejects graphs of their old values."""
        for block, old, new in zip(self._blocks, self._old, self._wanted, strict=False):
            for tensor in block.tensors if set(old) != {new} else ():
                # BatchNorm saves its statistics even if its gradient ignores them, and updates them without a version.
                if not tensor.name.endswith(("running_mean", "running_var")):
                    raise_version(tensor.given)

    def roll_back(self) -> bool:
        """Undoes the logged updates, and returns whether the old weights are restored."""
        while self._log:
            self._log.pop()()
        return all(block.digests() == old for block, old in zip(self._blocks, self._old, strict=True))

    def _has_digest(self, i: int, digest: int) -> bool:
        block = self._blocks[i]
        return set(block.digests() if block.may_overlap else self._current[i]) == {digest}

    def _log_undo(self, undo: Callable[[], None], nbytes: int) -> None:
        self._log.append(undo)
        self._log_bytes_left -= nbytes
        if self._log_bytes_left < 0:
            self._log.clear()
