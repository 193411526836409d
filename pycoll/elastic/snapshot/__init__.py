"""Snapshots of a training run."""

from .snapshot import Snapshot

__all__ = ["Snapshot"]
