"""Gradient compression for all front ends. reducer.py is the place to start. Nothing here is public.

A front end is a user of this package, such as DistributedOptimizer, ShardedOptimizer, the DDP hook or FSDP2. Keras uses
it too, so only torch-specific modules import torch at module level.
"""
