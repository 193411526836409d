"""Estimates the mean gradient while its all-reduce is running, so that delay=1 can predict the next weights."""

from collections.abc import Mapping
from typing import Any

import torch

Copies = Mapping[torch.Tensor, torch.Tensor]  # by parameter, the tensor whose gradient is averaged for it


class MeanEstimate:
    """Estimates the ranks' mean gradient as share * this rank's gradient + (1 - share) * the last step's mean.

    This rank's gradient is current but noisy. `share` is the norm of the last mean divided by the norm of this rank's
    last gradient, which is 1 if there is no noise.
    """

    def __init__(self, copies: Copies) -> None:
        self._parameter_copies = copies
        self._last_means: dict[torch.Tensor, torch.Tensor] = {}
        self._local_gradient_norm = torch.ones(())
        self.share = 1.0

    def note_own(self) -> None:
        """Records the norm of this rank's gradients. Call it before they are averaged."""
        self._local_gradient_norm = self._norm()

    @torch.no_grad()
    def note_means(self) -> None:
        """Saves the averaged gradients and recomputes `share`. Call it after the averaging."""
        share = float(self._norm() / self._local_gradient_norm)
        self.share = share if 0 < share < 1 else 1.0
        means = {parameter: copy.grad for parameter, copy in self._parameter_copies.items() if copy.grad is not None}
        self._last_means = {
            p: self._last_means[p].copy_(mean) if p in self._last_means else mean.clone() for p, mean in means.items()
        }

    @torch.no_grad()
    def replace_gradients(self) -> None:
        """Overwrites each parameter's .grad with the estimate of the ranks' mean gradient."""
        pairs = [(parameter.grad, last) for parameter, last in self._last_means.items() if parameter.grad is not None]
        if pairs and self.share < 1:
            torch._foreach_lerp_([own for own, _ in pairs], [last for _, last in pairs], 1 - self.share)

    def state_dict(self) -> dict[str, Any]:
        means = [
            self._last_means[p].to("cpu", copy=True) if p in self._last_means else None for p in self._parameter_copies
        ]
        return {"share": self.share, "means": means}

    def load(self, share: float, means: list[torch.Tensor | None]) -> None:
        """Loads `share`, and each saved mean gradient whose shape matches its parameter."""
        pairs = zip(self._parameter_copies, means, strict=True) if len(means) == len(self._parameter_copies) else ()
        self._last_means = {p: torch.empty_like(p).copy_(x) for p, x in pairs if x is not None and x.shape == p.shape}
        self.share = share

    def _norm(self) -> torch.Tensor:
        return torch.nn.utils.get_total_norm(
            [copy.grad for copy in self._parameter_copies.values() if copy.grad is not None]
        )
