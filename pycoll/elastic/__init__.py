"""Fault-tolerant and elastic training. This module imports nothing, since only snapshots need torch."""
