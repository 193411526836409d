"""DistributedOptimizer(delay=1): each step's gradients are averaged during the next step.

See docs/reference/optimizers.md.
"""
