"""GradScaler for optimizers whose ranks meet after steps of their own. It would leave out the step() of a rank that has
found an infinity, which would then meet the others in the wrong round. So they tell it that they do the unscaling."""

import torch


@torch.no_grad()
def unscale(optimizer: torch.optim.Optimizer) -> bool:
    """In step(): divides gradients by the scale of a GradScaler, if one is calling. False if they are not finite."""
    scale, found = (vars(optimizer).get(name) for name in ("grad_scale", "found_inf"))
    if found is not None and found:
        return False
    if scale is not None:
        factor = scale.double().reciprocal().float()
        for group in optimizer.param_groups:
            for gradient in (p.grad for p in group["params"] if p.grad is not None):
                gradient.mul_(factor.to(gradient.device))
    return True
