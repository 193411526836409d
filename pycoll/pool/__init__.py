"""A task pool, in which a master hands tasks to whichever worker rank is idle. See docs/systems/task-pool.md."""

from .pool import TaskPool

__all__ = ["TaskPool"]
