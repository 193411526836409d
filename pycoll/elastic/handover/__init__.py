"""Transfers the training state to processes that join a running job (newcomers)."""

from .handover import Handover

__all__ = ["Handover"]
