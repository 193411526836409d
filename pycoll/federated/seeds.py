"""Random numbers for a client's training that do not depend on what else its process has trained."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    import torch


@contextmanager
def seeded(model: torch.nn.Module, *numbers: int) -> Iterator[None]:
    """Seeds the global generators of torch, NumPy and `random` from `numbers` alone, and restores them on exit."""
    import torch

    device = next(model.parameters()).device
    # All three are Mersenne Twisters, whose streams one seed would correlate.
    seed, numpy_seed, python_seed = np.random.SeedSequence(numbers).generate_state(3).tolist()
    generators = [torch.default_generator]
    if device.type == "cuda":
        generators += torch.cuda.default_generators[device.index : device.index + 1]
    states = [generator.get_state() for generator in generators]
    numpy_state, python_state = np.random.get_state(legacy=False), random.getstate()
    try:
        np.random.seed(numpy_seed)
        random.seed(python_seed)
        for generator in generators:
            generator.manual_seed(seed)
        yield
    finally:
        np.random.set_state(numpy_state)
        random.setstate(python_state)
        for generator, state in zip(generators, states, strict=True):
            generator.set_state(state)
