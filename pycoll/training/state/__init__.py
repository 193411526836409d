"""Checkpoints of per-rank state, and checksums of state that must be equal on all ranks. Nothing here is public."""
