"""Random numbers as a part of the state: those of torch, NumPy and Python that a program draws without a generator."""

import hashlib
import random
from typing import Any

import numpy as np
import torch


class RandomState:
    """This process's, with the methods of anything that has state. Of CUDA: its current device, once that is in use."""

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
        """A number that follows from the state, which stays as it is."""
        return int.from_bytes(hashlib.sha256(torch.get_rng_state().numpy()).digest()[:4], "little")

    def seed(self, number: int) -> None:
        """Begins anew. number: 32 bits."""
        torch.manual_seed(number)
        np.random.seed(number)
        random.seed(number)
