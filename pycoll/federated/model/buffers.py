"""A model's buffers in a federation: which are averaged, which are constant, and which stay with each client."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from fnmatch import fnmatchcase

import torch

from ...base.logger import log
from ...errors import InvalidArgument

_STATISTICS = ("running_mean", "running_var")
_SINGULAR_VECTORS = ("weight_u", "weight_v", "_u", "_v")  # of both forms of spectral_norm


class Buffers:
    """Gives each buffer a role, and keeps the clients that share one model from seeing each other's buffers.

    "average" is part of the update. "local" stays with its client. "constant" must be equal everywhere at the start.
    "reset" is the batch counter of averaged statistics, which starts from the same value in each round.

    chosen: roles by name pattern. statistics: the default role of running statistics. Raises InvalidArgument.
    """

    def __init__(self, model: torch.nn.Module, chosen: Mapping[str, str], statistics: str) -> None:
        self.roles: dict[str, str] = {}
        self.is_shared = True  # A party's model is its own, and keeps the local buffers.
        self._by_client: dict[int, dict[str, torch.Tensor]] = {}
        for name, buffer in model.named_buffers():
            module, leaf = _owner(model, name)
            role = "constant" if _is_persistent(module, leaf) else "local"
            is_estimate = leaf in (_STATISTICS if _tracks_statistics(module) else _SINGULAR_VECTORS)
            if is_estimate and buffer.is_floating_point() and not _is_frozen(module):
                role = statistics
            for pattern, wanted in chosen.items():
                if fnmatchcase(name, pattern) and (wanted == "local" or buffer.is_floating_point()):
                    role = wanted
            if leaf == "num_batches_tracked":
                role = "local" if self.roles.get(name.removesuffix(leaf) + "running_mean") == "local" else "reset"
            self.roles[name] = role
        for pattern, wanted in chosen.items():
            if not any(fnmatchcase(name, pattern) for name in self.named(wanted)):
                kind = "floating-point buffer" if wanted == "average" else "buffer"
                raise InvalidArgument(f"TorchClients: buffers has {pattern!r}, which applies to no {kind} of the model")

    def named(self, role: str) -> list[str]:
        return [name for name, its in self.roles.items() if its == role]

    def start_training(self, model: torch.nn.Module, samples: int | None) -> None:
        """Sets training mode, except in layers whose statistics are constant or would come from a single sample."""
        model.train()
        for name, role in self.roles.items():
            if name.endswith("running_mean") and (role == "constant" or samples == 1):
                module, _ = _owner(model, name)
                module.training &= not _tracks_statistics(module)

    @contextmanager
    def of_client(self, model: torch.nn.Module, client: int) -> Iterator[None]:
        """Inside, the model has the client's buffers. Afterwards it has its own again, and its modules' modes."""
        modes = [(module, module.training) for module in model.modules()]
        before = {name: (buffer, buffer.clone()) for name, buffer in self._swapped(model).items()}
        for name, value in self._by_client.pop(client, {}).items():
            _put(model, name, before[name][0], value)
        try:
            yield
        finally:
            for name, (buffer, value) in before.items():
                now = _get(model, name)
                if now is not None and not _are_equal(now, value):
                    self._keep(client, name, now)
                    _put(model, name, buffer, value)
            for module, mode in modes:
                module.training = mode

    def _swapped(self, model: torch.nn.Module) -> dict[str, torch.Tensor]:
        roles = ("reset", "local", "constant") if self.is_shared else ("reset",)
        buffers = {name: _get(model, name) for name, role in self.roles.items() if role in roles}
        return {name: each for name, each in buffers.items() if each is not None and each.layout is torch.strided}

    def _keep(self, client: int, name: str, value: torch.Tensor) -> None:
        if self.roles[name] == "constant" and value.is_floating_point():
            log.warning("federation: buffer %r changes, and stays with each client; see TorchClients(buffers=)", name)
            self.roles[name] = "local"
        if self.roles[name] != "reset":
            self._by_client.setdefault(client, {})[name] = value.detach().clone()


def bytes_of(tensor: torch.Tensor) -> torch.Tensor:
    """The elements in row-major order, as uint8."""
    plain = tensor.detach().dequantize() if tensor.is_quantized else tensor.detach().to_dense()
    return plain.contiguous().as_strided((plain.numel(),), (1,)).view(torch.uint8)


def _are_equal(first: torch.Tensor, second: torch.Tensor) -> bool:
    return torch.equal(bytes_of(first), bytes_of(second))


def _get(model: torch.nn.Module, name: str) -> torch.Tensor | None:
    module, leaf = _owner(model, name)
    return getattr(module, leaf)


def _put(model: torch.nn.Module, name: str, buffer: torch.Tensor, value: torch.Tensor) -> None:
    """Writes in place if possible, because several modules may share the buffer."""
    module, leaf = _owner(model, name)
    if not _is_persistent(module, leaf) and getattr(module, leaf).shape != value.shape:
        return  # A cache has grown, and its module may remember the new length in an attribute.
    if buffer.shape == value.shape:
        buffer.detach().copy_(value)
    setattr(module, leaf, buffer if buffer.shape == value.shape else value)


def _owner(model: torch.nn.Module, name: str) -> tuple[torch.nn.Module, str]:
    *path, leaf = name.split(".")
    for step in path:
        model = getattr(model, step)
    return model, leaf


def _is_persistent(module: torch.nn.Module, leaf: str) -> bool:
    return leaf not in getattr(module, "_non_persistent_buffers_set", ())


def _tracks_statistics(module: torch.nn.Module) -> bool:
    return getattr(module, "track_running_stats", False)


def _is_frozen(module: torch.nn.Module) -> bool:
    return {parameter.requires_grad for parameter in module.parameters()} == {False}
