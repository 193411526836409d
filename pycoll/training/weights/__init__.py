"""A broadcast of weights that sends only what has changed. See docs/reference/collectives.md."""

from .broadcast import broadcast_weights

__all__ = ["broadcast_weights"]
