"""The mean gradient that servers step with in mode "sync", for workers that clip it before they push."""

from collections.abc import Sequence

import numpy as np
import torch

from ..comm import Communicator

_NONE, _DENSE, _SPARSE = range(3)


@torch.no_grad()
def average_gradients(workers: Communicator, parameters: Sequence[torch.Tensor]) -> None:
    """Replaces each dense .grad with its mean over `workers`. Collective.

    Sparse gradients stay as they are, since torch cannot clip them.
    """
    kinds = np.array(
        [_NONE if p.grad is None else _SPARSE if p.grad.is_sparse else _DENSE for p in parameters], np.uint8
    )
    dense = [p for p, kind in zip(parameters, workers.allreduce(kinds, "max"), strict=True) if kind == _DENSE]
    sizes = [parameter.numel() for parameter in dense]
    flat = torch.empty(sum(sizes), dtype=torch.float32)
    pairs = []
    for parameter, part in zip(dense, flat.split(sizes), strict=True):
        if parameter.grad is None:
            parameter.grad = torch.zeros_like(parameter)
        pairs.append((parameter.grad, part.view(parameter.shape).copy_(parameter.grad)))
    workers.allreduce(flat, "avg")
    for gradient, mean in pairs:
        gradient.copy_(mean)
