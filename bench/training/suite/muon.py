"""Muon with the defaults of torch's, but in float32. torch's takes seconds for a step on a CPU without bfloat16."""

from collections.abc import Iterable
from typing import Any

import torch

_COEFFICIENTS, _ITERATIONS = (3.4445, -4.775, 2.0315), 5
_MOMENTUM, _WEIGHT_DECAY = 0.95, 0.1


class Float32Muon(torch.optim.Optimizer):
    """Its updates have about the size of AdamW's, as with adjust_lr_fn="match_rms_adamw"."""

    def __init__(self, matrices: Iterable[torch.Tensor], lr: float) -> None:
        super().__init__(matrices, {"lr": lr})

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        (group,), (a, b, c) = self.param_groups, _COEFFICIENTS
        for matrix in group["params"]:
            momentum = self.state[matrix].setdefault("momentum", torch.zeros_like(matrix))
            update = matrix.grad.lerp(momentum.lerp_(matrix.grad, 1 - _MOMENTUM), _MOMENTUM)
            wide = update.T if len(update) > update.shape[1] else update
            x = wide / wide.norm().clamp(min=1e-7)
            for _ in range(_ITERATIONS):
                gram = x @ x.T
                x = torch.addmm(x, torch.addmm(gram, gram, gram, beta=b, alpha=c), x, beta=a)
            wide.copy_(x)
            matrix.mul_(1 - group["lr"] * _WEIGHT_DECAY)
            matrix.sub_(update, alpha=0.2 * max(matrix.shape) ** 0.5 * group["lr"])
