"""The oldest torch that each part works with."""

from __future__ import annotations

import re
import sys

from ..errors import Error

BACKEND = "the torch.distributed backend"
CLIPPING = "clipping by an optimizer"
STORE = "rendezvous through torch's store"

OLDEST = {
    BACKEND: (2, 8),  # The options of collectives have asyncOp.
    CLIPPING: (2, 6),  # torch.nn.utils has get_total_norm.
    "ShardedOptimizer": (2, 5),  # increment_version takes a list.
    STORE: (2, 3),  # A store has check().
    "DistributedOptimizer": (2, 3),  # Clipping has a decorator, in which it can be patched.
}


def release_of(version: str) -> tuple[int, ...]:
    """(2, 8) of "2.8.0a0+git1"."""
    return tuple(map(int, re.findall(r"\d+", version)[:2]))


def check_torch(part: str) -> None:
    """Raises Error if the torch that was imported is too old for `part`, a key of OLDEST."""
    version = str(getattr(sys.modules.get("torch"), "__version__", ""))
    if () < release_of(version) < OLDEST[part]:
        wanted = ".".join(map(str, OLDEST[part]))
        raise Error(f"{part} needs torch {wanted} or newer, got {version}: pip install 'torch>={wanted}'")
