"""The receiving side of broadcast_weights().

Updates are written as they arrive, and an undo log restores the old weights after a failure.
"""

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
        self._old_digests = [block.digests() for block in blocks]
        self._current_digests = list(self._old_digests)
        self._root_digests: list[int] = []
        self._undo_log: list[Callable[[], None]] = []
        self._log_bytes_left = max(LEAST_LOG_BYTES, LOG_SHARE * sum(block.nbytes for block in blocks))

    def apply(self, i: int, delta: Delta) -> None:
        """Patches block i if its digest equals `delta.old`. It must be called for every block, in order."""
        block = self._blocks[i]
        self._root_digests.append(delta.new)
        if delta.patch and self._has_digest(i, delta.old):
            block.patch(delta.patch, 1, delta.new)
            self._log_undo(partial(block.patch, delta.patch, -1, delta.old), len(delta.patch))
            self._current_digests[i] = block.digests()

    def replace(self, i: int, content: np.ndarray) -> None:
        block = self._blocks[i]
        if self._log_bytes_left >= 0:
            saved = block.save()
            self._log_undo(partial(block.restore, saved), len(saved) * block.nbytes)
        block.write(content)
        self._current_digests[i] = block.digests()

    def missing(self) -> list[bool]:
        """Returns for each block whether it differs from the root's."""
        for i, (block, digest) in enumerate(zip(self._blocks, self._root_digests, strict=False)):
            # Another receiver may have finished it since.
            if block.is_shared and set(self._current_digests[i]) != {digest}:
                self._current_digests[i] = block.digests()
        return [not self._has_digest(i, digest) for i, digest in enumerate(self._root_digests)]

    def is_complete(self) -> bool:
        return len(self._root_digests) == len(self._blocks) and not any(self.missing())

    def raise_versions(self) -> None:
        """Increments the version counters of changed tensors, so that autograd rejects graphs of their old values."""
        for block, old, new in zip(self._blocks, self._old_digests, self._root_digests, strict=False):
            for tensor in block.tensors if set(old) != {new} else ():
                # BatchNorm saves its statistics even if its gradient ignores them, and updates them without a version.
                if not tensor.name.endswith(("running_mean", "running_var")):
                    raise_version(tensor.given)

    def roll_back(self) -> bool:
        """Undoes the logged updates, and returns whether the old weights are restored."""
        while self._undo_log:
            self._undo_log.pop()()
        return all(block.digests() == old for block, old in zip(self._blocks, self._old_digests, strict=True))

    def _has_digest(self, i: int, digest: int) -> bool:
        block = self._blocks[i]
        return set(block.digests() if block.may_overlap else self._current_digests[i]) == {digest}

    def _log_undo(self, undo: Callable[[], None], nbytes: int) -> None:
        self._undo_log.append(undo)
        self._log_bytes_left -= nbytes
        if self._log_bytes_left < 0:
            self._undo_log.clear()
