"""Saves and restores the global random number generators of torch, NumPy and Python."""

import hashlib
import random
from typing import Any

import numpy as np
import torch


class RandomState:
    """Gives this process's global random number generators a state_dict() and a load_state_dict().

    The current CUDA device's generator is included if CUDA is in use.
    """

    def state_dict(self) -> dict[str, Any]:
        cuda = torch.cuda.get_rng_state() if torch.cuda.is_initialized() else None
        return {
            "torch": torch.get_rng_state(),
            "cuda": cuda,
            "numpy": np.random.get_state(),
            "python": random.getstate(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        torch.set_rng_state(state["torch"])
        if state["cuda"] is not None and torch.cuda.is_available():
            torch.cuda.set_rng_state(state["cuda"])
        np.random.set_state(state["numpy"])
        random.setstate(state["python"])

    def draw_seed(self) -> int:
        """Returns a 32-bit seed derived from the state of torch's generator, without advancing it."""
        return int.from_bytes(hashlib.sha256(torch.get_rng_state().numpy()).digest()[:4], "little")

    def seed(self, number: int) -> None:
        """Seeds all generators with a 32-bit number."""
        torch.manual_seed(number)
        np.random.seed(number)
        random.seed(number)
