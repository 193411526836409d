"""When a run reaches the loss of dense training. The README's table uses this too, and needs no torch."""

from __future__ import annotations

import math
from typing import Any

GLOO = "DDP on Gloo"


def seconds_to_dense_loss(curves: dict[str, Any], method: str) -> float:
    """curves: each method's pairs of seconds and loss. Infinite if it never comes within 0.1 % of Gloo's last loss."""
    return next((at for at, loss in curves[method] if loss <= 1.001 * curves[GLOO][-1][1]), math.inf)
