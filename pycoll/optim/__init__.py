"""Wrappers of torch optimizers that average gradients or parameters over ranks. See docs/reference/optimizers.md."""

from typing import TYPE_CHECKING

from ..base import lazy

if TYPE_CHECKING:
    from ..training.gradients.compression import Compression
    from .distributed import DistributedOptimizer
    from .local_sgd import DiLoCo, LocalSGD, SparseLoCo
    from .sharded import ShardedOptimizer

# The adapter for Keras uses the modules that need no torch.
__getattr__ = lazy.attributes(
    __name__,
    {
        "compression": ("Compression",),
        "distributed": ("DistributedOptimizer",),
        "local_sgd": ("DiLoCo", "LocalSGD", "SparseLoCo"),
        "sharded": ("ShardedOptimizer",),
    },
)

__all__ = ["Compression", "DiLoCo", "DistributedOptimizer", "LocalSGD", "ShardedOptimizer", "SparseLoCo"]


def __dir__() -> list[str]:
    return sorted({*__all__, *globals()})
