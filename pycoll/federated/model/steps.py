"""A client's gradient steps, with master weights and loss scaling for 16-bit parameters."""

import torch

from .layout import Layout, real

Gradients = dict[str, torch.Tensor]

_LOSS_SCALE = 1024.0  # at the start of each round; an overflow halves it


class Weights:
    """The trainable parameters and their master copies.

    The optimizer updates `masters`, because a 16-bit parameter would lose small steps to rounding.
    """

    def __init__(self, layout: Layout) -> None:
        pairs = layout.trainable()
        self._parameters = {name: parameter for name, (parameter, _) in pairs.items()}
        self._parameter_master_pairs = [
            (real(parameter), master) for parameter, master in pairs.values() if master is not None
        ]
        self.masters = {name: real(each) if master is None else master for name, (each, master) in pairs.items()}
        self._loss_scale = (
            _LOSS_SCALE if any(each.dtype == torch.float16 for each in self._parameters.values()) else 1.0
        )

    def gradients(self, loss: torch.Tensor) -> Gradients:
        """Returns the gradients of the parameters that the loss depends on, in the dtype of their master copies."""
        while self._loss_scale > 1:
            scaled = self._backward(loss.float() * self._loss_scale)
            if all(each.to_dense().isfinite().all() for each in scaled.values()):
                return {name: each / self._loss_scale for name, each in scaled.items()}
            self._loss_scale /= 2
        return self._backward(loss)

    def _backward(self, loss: torch.Tensor) -> Gradients:
        """Runs the backward pass, and returns the gradients.

        Reentrant activation checkpointing rules out autograd.grad(), so this borrows each parameter's .grad.
        """
        kept = [(each, each.grad) for each in self._parameters.values()]
        try:
            for each, _ in kept:
                each.grad = None
            loss.backward(retain_graph=self._loss_scale > 1)
            found = {name: each.grad for name, each in self._parameters.items() if each.grad is not None}
        finally:
            for each, gradient in kept:
                each.grad = gradient
        for name, each in found.items():
            if each.dtype != self.masters[name].dtype:
                found[name] = real(each).to(self.masters[name].dtype)
        return found

    def step(self, optimizer: torch.optim.Optimizer | SGD, gradients: Gradients) -> None:
        """Steps an optimizer of the master weights with these gradients, and copies the masters into the parameters."""
        for name, gradient in gradients.items():
            self.masters[name].grad = gradient
        optimizer.step()
        for name in gradients:
            self.masters[name].grad = None
        for parameter, master in self._parameter_master_pairs:
            parameter.copy_(master)


class SGD:
    """A minimal torch.optim.SGD. Constructing torch's own takes longer than training a client with few samples."""

    def __init__(self, masters: list[torch.Tensor], lr: float, momentum: float) -> None:
        self._masters, self._lr, self._momentum = masters, lr, momentum
        self._velocities: dict[int, torch.Tensor] = {}

    def step(self) -> None:
        for i, master in enumerate(self._masters):
            if (gradient := master.grad) is None:
                continue
            if self._momentum:
                if i in self._velocities:
                    gradient = self._velocities[i].mul_(self._momentum).add_(gradient)
                self._velocities[i] = gradient
            master.add_(gradient, alpha=-self._lr)
