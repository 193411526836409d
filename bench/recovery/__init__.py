"""Failure detection, recovery and checkpoints, and what they cost."""
