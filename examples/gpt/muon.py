"""Muon in float32. torch.optim.Muon computes in bfloat16, which is ten times slower on most processors."""

from __future__ import annotations

from collections.abc import Iterable

import torch

from pycoll.optim.orthogonal import orthogonalize_

MOMENTUM = 0.95
RMS = 0.2  # of an update: about that of AdamW's, so that both take one learning rate


class Muon(torch.optim.Optimizer):
    """For matrices."""

    def __init__(self, parameters: Iterable[torch.Tensor], lr: float, weight_decay: float) -> None:
        super().__init__(parameters, {"lr": lr, "weight_decay": weight_decay})

    @torch.no_grad()
    def step(self) -> None:
        for group in self.param_groups:
            for parameter in group["params"]:
                momentum = self.state[parameter].setdefault("momentum", torch.zeros_like(parameter))
                update = parameter.grad.lerp(momentum.lerp_(parameter.grad, 1 - MOMENTUM), MOMENTUM)
                gain = RMS * update.numel() ** 0.5 / max(float(update.norm()), 1e-12)
                orthogonalize_(update.view(-1), [update.shape], gain)
                parameter.mul_(1 - group["lr"] * group["weight_decay"]).add_(update, alpha=-group["lr"])
