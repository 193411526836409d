"""Communication hooks for DistributedDataParallel. pycoll.torch exports the public ones."""
