"""Seeded training scripts, run under pycoll's optimizers and in one process.

The scripts take turns under DistributedOptimizer, ShardedOptimizer, a PSOptimizer in sync mode and LocalSGD. The
reference runs without pycoll, and its copies of the model share what DDP or local SGD would. One of these must hold:

- Every rank's parameters, buffers and clipped norms equal the reference's in half the digits of their type. With local
  steps, only rank 0's running statistics are compared.
- All ranks raise one of pycoll's errors, for a reason that draws.py lists for that script.
"""
