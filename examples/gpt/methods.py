"""Ways to train over ranks, by names such as "int8" and "sparseloco sync_every=8 lr=0.004"."""

import ast
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import nn

import pycoll

from .muon import Muon

LOCAL = {"sparseloco": pycoll.SparseLoCo, "diloco": pycoll.DiLoCo, "localsgd": pycoll.LocalSGD}
DECAY = 0.1  # of matrices


@dataclass(frozen=True)
class Method:
    """name: "dense", a codec's, or one of LOCAL. inner: "adamw", or "muon" for the blocks' matrices.

    options: the wrapper's arguments, and three that stand for objects: outer_lr and outer_momentum for the outer SGD,
    and warmup for the rounds of each stage of a pycoll.Warmup.
    """

    name: str
    lr: float | None = None
    inner: str = "adamw"
    options: dict[str, Any] = field(default_factory=dict)

    @classmethod
    def parse(cls, text: str) -> Method:
        """Of a name, and words such as lr=0.004. Raises ValueError."""
        name, *words = text.split() or [""]
        if not name or not all("=" in word for word in words):
            raise ValueError(f'the method is "{text}", wanted a name, and options such as lr=0.004')
        options = {key: _value(value) for key, _, value in (word.partition("=") for word in words)}
        if (inner := options.pop("inner", "adamw")) not in ("adamw", "muon"):
            raise ValueError(f'inner is "{inner}", wanted adamw or muon')
        return cls(name, options.pop("lr", None), inner, options)


class Learner:
    """A model and the optimizers that train it over ranks."""

    def __init__(self, model: nn.Module, optimizers: list[Any]) -> None:
        self.model, self.optimizers = model, optimizers
        self._local = [each for each in optimizers if isinstance(each, tuple(LOCAL.values()))]

    def clip(self, norm: float) -> None:
        for optimizer in self.optimizers:
            optimizer.clip_grad_norm_(norm)

    def sent(self) -> int | None:
        """Bytes that this rank has sent, if the library counts them."""
        return sum(optimizer.stats()["wire_bytes"] for optimizer in self.optimizers)

    def finish(self) -> None:
        """Gives all ranks the same model."""
        for optimizer in self._local:
            optimizer.synchronize()

    def common_model(self) -> AbstractContextManager[object]:
        """Inside, all ranks have the same model."""
        stack = ExitStack()
        for optimizer in self._local:
            stack.enter_context(optimizer.global_parameters())
        return stack

    def close(self) -> None:
        for optimizer in self.optimizers:
            optimizer.close()


def learner_of(comm: pycoll.Communicator, method: Method, model: nn.Module, lr: float) -> Learner:
    """Collective. Raises InvalidArgument for an unknown name or a wrong option."""
    wrap = _wrapper(method)
    return Learner(model, [wrap(each, model.named_parameters(), comm) for each in inner_optimizers(method, model, lr)])


def inner_optimizers(method: Method, model: nn.Module, lr: float) -> list[torch.optim.Optimizer]:
    matrices = {name: parameter for name, parameter in model.named_parameters() if parameter.dim() > 1}
    hidden = [matrices.pop(name) for name in list(matrices) if method.inner == "muon" and "blocks" in name]
    vectors = [parameter for parameter in model.parameters() if parameter.dim() == 1]
    groups = [{"params": list(matrices.values()), "weight_decay": DECAY}, {"params": vectors, "weight_decay": 0.0}]
    adamw = torch.optim.AdamW(groups, lr, betas=(0.9, 0.95), fused=True)
    return [adamw, Muon(hidden, lr, DECAY)] if hidden else [adamw]


def _wrapper(method: Method) -> Callable[..., Any]:
    options = dict(method.options)
    if method.name not in LOCAL:
        return partial(pycoll.DistributedOptimizer, codec=None if method.name == "dense" else method.name, **options)
    if "outer_lr" in options:
        lr, momentum = options.pop("outer_lr"), options.pop("outer_momentum", 0.0)
        options["outer_optimizer"] = partial(torch.optim.SGD, lr=lr, momentum=momentum, nesterov=momentum > 0)
    if "warmup" in options:
        ratio = pycoll.codec.parse(options["codec"]).ratio
        options["codec"] = pycoll.TileTopK(pycoll.Warmup(ratio, options.pop("warmup")))
    return partial(LOCAL[method.name], **options)


def _value(text: str) -> Any:
    with suppress(ValueError, SyntaxError):
        return ast.literal_eval(text)
    return text
