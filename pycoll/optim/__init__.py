"""Torch optimizers wrapped, so that ranks average gradients or parameters. See docs/optimizers.md."""

from .compression import Compression
from .distributed import DistributedOptimizer
from .local_sgd import DiLoCo, LocalSGD, SparseLoCo
from .sharded import ShardedOptimizer

__all__ = ["Compression", "DiLoCo", "DistributedOptimizer", "LocalSGD", "ShardedOptimizer", "SparseLoCo"]
