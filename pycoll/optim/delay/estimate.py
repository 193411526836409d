"""Estimates the mean gradient while its all-reduce is still running. The trial step uses this estimate."""

from collections.abc import Mapping
from typing import Any

import torch

Copies = Mapping[torch.Tensor, torch.Tensor]  # by parameter, the tensor whose gradient is averaged for it


class MeanEstimate:
    """Mixes the rank's own gradient with the last mean.

    The own gradient is current but noisy. Its weight is the norm of the last mean divided by that of the last own
    gradient, which is 1 if there is no noise.
    """

    def __init__(self, copies: Copies) -> None:
        self._copies = copies
        self._last: dict[torch.Tensor, torch.Tensor] = {}
        self._own_norm = torch.ones(())
        self.share = 1.0

    def note_own(self) -> None:
        """Records the norm of this rank's gradients, before the copies are averaged."""
        self._own_norm = self._norm()

    @torch.no_grad()
    def note_means(self) -> None:
        """Records the means and the weight of the own gradient, after the copies have been averaged."""
        share = float(self._norm() / self._own_norm)
        self.share = share if 0 < share < 1 else 1.0
        means = {parameter: copy.grad for parameter, copy in self._copies.items() if copy.grad is not None}
        self._last = {p: self._last[p].copy_(mean) if p in self._last else mean.clone() for p, mean in means.items()}

    @torch.no_grad()
    def replace_gradients(self) -> None:
        """Replaces the parameters' gradients by the estimate."""
        pairs = [(parameter.grad, last) for parameter, last in self._last.items() if parameter.grad is not None]
        if pairs and self.share < 1:
            torch._foreach_lerp_([own for own, _ in pairs], [last for _, last in pairs], 1 - self.share)

    def state_dict(self) -> dict[str, Any]:
        means = [self._last[p].to("cpu", copy=True) if p in self._last else None for p in self._copies]
        return {"share": self.share, "means": means}

    def load(self, share: float, means: list[torch.Tensor | None]) -> None:
        """Loads the saved means whose shapes match the parameters."""
        pairs = zip(self._copies, means, strict=True) if len(means) == len(self._copies) else ()
        self._last = {p: torch.empty_like(p).copy_(x) for p, x in pairs if x is not None and x.shape == p.shape}
        self.share = share

    def _norm(self) -> torch.Tensor:
        return torch.nn.utils.get_total_norm([copy.grad for copy in self._copies.values() if copy.grad is not None])
