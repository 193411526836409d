"""Muon in float32. torch.optim.Muon computes in bfloat16, which is ten times slower on most processors."""

from collections.abc import Iterable

import torch

MOMENTUM = 0.95
RMS = 0.2  # of an update: about that of AdamW's, so that both take one learning rate
A, B, C, ITERATIONS = 3.4445, -4.7750, 2.0315, 5  # of the Newton-Schulz iteration, as in torch.optim.Muon


def orthogonalize_(matrix: torch.Tensor, gain: float) -> None:
    """Evens out its singular values in place, and gives it `gain` times its Frobenius norm."""
    wide = matrix if len(matrix) <= matrix.shape[1] else matrix.T
    tiny, norm = torch.finfo(wide.dtype).tiny, torch.linalg.matrix_norm(wide)
    x = wide / norm.clamp(min=tiny)
    for _ in range(ITERATIONS):
        gram = x @ x.T
        x = torch.addmm(x, torch.addmm(gram, gram, gram, beta=B, alpha=C), x, beta=A)
    wide.copy_(x * (gain * norm / torch.linalg.matrix_norm(x).clamp(min=tiny)))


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
                orthogonalize_(update, gain)
                parameter.mul_(1 - group["lr"] * group["weight_decay"]).add_(update, alpha=-group["lr"])
