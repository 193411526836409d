"""The part of a script that is the same with and without pycoll."""

import torch
from torch.nn.utils import clip_grad_norm_, clip_grad_value_

from .models import OPTIMIZERS, WIDTH, Model

MAX_NORM, MAX_VALUE = 0.5, 0.1


class Replica:
    """A model and its optimizer, which the caller may wrap before it calls begin()."""

    def __init__(self, script, rank, start):
        self.script, self.model = script, Model(script, rank, start)
        if script.optimizer == "Muon":
            for parameter in self.model.parameters():
                parameter.requires_grad_(parameter.ndim == 2)
        self._layers = [
            ([p for p in layer.parameters() if p.requires_grad], fate, step)
            for layer, (_, fate, step) in zip(self.model.layers, script.layers, strict=True)
        ]
        body = []
        for parameters, fate, _ in self._layers:
            body += parameters * (fate not in ("frozen outside it", "added"))
            _train(parameters, fate in ("trained", "freezes", "frozen after wrapping, thaws"))
        head = [p for p in self.model.head.parameters() if p.requires_grad]
        groups = [{"params": head, "lr": 0.01}, {"params": body}] if script.has_groups and body else body + head
        self.optimizer = OPTIMIZERS[script.optimizer](groups)
        self.norms = {}

    def parameters(self):
        return [p for group in self.optimizer.param_groups for p in group["params"]]

    def begin(self, start):
        """Makes the changes of the steps before `start`."""
        for parameters, fate, _ in self._layers:
            if fate == "frozen after wrapping, thaws":
                _train(parameters, False)
        for step in range(start):
            self.change_layers(step)

    def change_layers(self, now):
        for parameters, fate, step in self._layers:
            if step == now and (fate in ("freezes", "added") or fate.endswith("thaws")):
                _train(parameters, fate != "freezes")
                if fate == "added":
                    self.optimizer.add_param_group({"params": parameters, "lr": 0.02})

    def backward(self, step, worker, number):
        data = torch.Generator().manual_seed(1000 * self.script.seed + 100 * step + 10 * worker + number)
        x = torch.randn(8, WIDTH, generator=data, dtype=self.model.head.weight.dtype)
        loss = (self.model(x, (step, worker)) - x[:, :2].sin()).square().mean()
        loss.backward()
        return loss.detach()

    def clip(self, step):
        how, parameters = self.script.clipping, self.parameters()
        if how == "torch, by value":
            clip_grad_value_(self.model.parameters(), MAX_VALUE)
        elif how == "torch":
            self.norms[step] = clip_grad_norm_(self.model.parameters(), MAX_NORM)
        elif how == "by hand":
            getattr(self.optimizer, "synchronize", lambda: None)()
            for gradient in (p.grad for p in parameters if p.grad is not None):
                gradient.div_(1 + gradient.norm())
        elif how:
            limit = (MAX_NORM, 2.0) if how == "optimizer" else (MAX_VALUE, torch.inf)
            own = getattr(self.optimizer, "clip_grad_norm_", None)
            self.norms[step] = own(*limit) if own else clip_grad_norm_(parameters, *limit)

    def decay_rates(self):
        for group in self.optimizer.param_groups:
            group["lr"] *= 0.9

    def result(self):
        """Copies of the parameters and buffers, and the norms that clipping has returned."""
        named = [*self.model.named_parameters(), *self.model.named_buffers()]
        named += [(f"the norm of step {step}", norm) for step, norm in self.norms.items()]
        return {name: tensor.detach().clone() for name, tensor in named}


def _train(parameters, is_trained):
    for parameter in parameters:
        parameter.requires_grad_(is_trained)
        parameter.grad = None
