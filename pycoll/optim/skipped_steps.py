"""Unscales gradients in place of a GradScaler, for optimizers that communicate after local steps.

The scaler would skip step() on a rank that has found an infinity, and that rank would then synchronize at another step
than the others.
"""

import torch


@torch.no_grad()
def unscale(optimizer: torch.optim.Optimizer) -> bool:
    """Divides the gradients by the scale of a GradScaler that is calling step(). Returns False if they overflowed."""
    scale, found = (vars(optimizer).get(name) for name in ("grad_scale", "found_inf"))
    if found is not None and found:
        return False
    if scale is not None:
        factor = scale.double().reciprocal().float()
        gradients = [p.grad for group in optimizer.param_groups for p in group["params"] if p.grad is not None]
        for device in {gradient.device for gradient in gradients}:
            torch._foreach_mul_([each for each in gradients if each.device == device], factor.to(device))
    return True
