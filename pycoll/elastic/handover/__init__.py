"""The state of a training run, handed to newcomers."""

from .handover import Handover

__all__ = ["Handover"]
