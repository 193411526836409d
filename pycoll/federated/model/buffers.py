"""A model's buffers in a federation: which are averaged, which are constant, and which stay with each client."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from fnmatch import fnmatchcase

import torch

from ...errors import InvalidArgument

_STATISTICS = ("running_mean", "running_var")
_SINGULAR_VECTORS = ("weight_u", "weight_v", "_u", "_v")  # of both forms of spectral_norm


class Buffers:
    """Gives each buffer a role, and keeps the clients that share one model from seeing each other's buffers.

    The roles are:

    - "average": the buffer is part of the update.
    - "local": it stays with its client.
    - "constant": it must be equal everywhere, and stay so.
    - "reset": it is the batch counter of averaged statistics, which starts from the same value in each round.
    - "cache": it is not persistent, and may be rebuilt in another shape or type.

    role_patterns: roles by name pattern. Raises InvalidArgument if a pattern applies to no buffer.
    statistics: the default role of running statistics.
    """

    def __init__(self, model: torch.nn.Module, role_patterns: Mapping[str, str], statistics: str) -> None:
        self.roles: dict[str, str] = {}
        self.is_shared = True  # A party's model is its own, and keeps the local buffers.
        self.by_default: list[str] = []  # the running statistics for which the program has chosen no role
        self._by_client: dict[int, dict[str, torch.Tensor]] = {}
        self._client: int | None = None  # whose buffers the model has
        self._known = set(_persistent_names(model))
        for name, buffer in model.named_buffers():
            module, leaf = _owner(model, name)
            role = "constant" if _is_persistent(module, leaf) else "cache"
            is_estimate = leaf in (_STATISTICS if _tracks_statistics(module) else _SINGULAR_VECTORS)
            matches = [wanted for pattern, wanted in role_patterns.items() if fnmatchcase(name, pattern)]
            if matches := [wanted for wanted in matches if wanted == "local" or buffer.is_floating_point()]:
                role = matches[-1]
            elif is_estimate and buffer.is_floating_point() and not _is_frozen(module):
                role = statistics
                self.by_default.append(name)
            if leaf == "num_batches_tracked":
                role = "local" if self.roles.get(name.removesuffix(leaf) + "running_mean") == "local" else "reset"
            self.roles[name] = role
        for pattern, wanted in role_patterns.items():
            if not any(fnmatchcase(name, pattern) for name in self.named(wanted)):
                kind = "floating-point buffer" if wanted == "average" else "buffer"
                raise InvalidArgument(f"TorchClients: buffers has {pattern!r}, which applies to no {kind} of the model")

    def named(self, role: str) -> list[str]:
        return [name for name, assigned in self.roles.items() if assigned == role]

    def start_training(self, model: torch.nn.Module, samples: int | None) -> None:
        """Sets training mode, except in layers whose statistics are constant or would come from a single sample."""
        model.train()
        for name, role in self.roles.items():
            if name.endswith("running_mean") and (role == "constant" or samples == 1):
                module, _ = _owner(model, name)
                module.training &= not _tracks_statistics(module)

    @contextmanager
    def of_client(self, model: torch.nn.Module, client: int) -> Iterator[None]:
        """Swaps the client's buffers into the model, and restores the model's own buffers and modes on exit.

        Raises InvalidArgument if a buffer has changed that is neither averaged nor declared local.
        """
        modes, outer, changed = [(module, module.training) for module in model.modules()], self._client, []
        before = {
            name: (each, each.clone()) for name, each in self._per_client_buffers(model).items() if client != outer
        }
        for name, value in self._by_client.pop(client, {}).items():
            _set_buffer(model, name, before[name][0], value)
        self._client = client
        try:
            yield
        finally:
            self._client = outer
            for name, (buffer, value) in before.items():
                now, role = _get_buffer(model, name), self.roles[name]
                if now is None or _are_equal(now, value):
                    continue
                is_rebuilt = (now.shape, now.dtype) != (value.shape, value.dtype)
                if role == "constant" or (role == "cache" and not is_rebuilt):
                    changed.append(name)
                elif role != "reset":
                    self._by_client.setdefault(client, {})[name] = now.detach().clone()
                _set_buffer(model, name, buffer if buffer.device == now.device else now, value)
            for module, mode in modes:
                module.training = mode
        if changed:
            can_average = before[changed[0]][1].is_floating_point()
            raise InvalidArgument(
                f"TorchClients: buffer {changed[0]!r} changes at a client, and the federation's model would lack its "
                f"values; wanted {role_hint(changed[0], can_average=can_average)}"
            )
        if late := [name for name in _persistent_names(model) if name not in self._known]:
            raise InvalidArgument(
                f"TorchClients: buffer {late[0]!r} is new, and the federation's model would lack its values; wanted a "
                "model that has it before the clients are constructed, or persistent=False for a cache"
            )

    def _per_client_buffers(self, model: torch.nn.Module) -> dict[str, torch.Tensor]:
        roles = ("reset", "constant", "cache", "local") if self.is_shared else ("reset", "constant", "cache")
        buffers = {name: _get_buffer(model, name) for name, role in self.roles.items() if role in roles}
        return {name: each for name, each in buffers.items() if each is not None and each.layout is torch.strided}


def role_hint(name: str, *, can_average: bool = True) -> str:
    """Returns the end of an error message, which says how to give this buffer a role."""
    _, dot, leaf = name.rpartition(".")
    pattern = ("*." if dot else "") + ("running_*" if leaf in _STATISTICS else leaf)
    other = ", or 'average' to exchange it" if can_average else ""
    return f"buffers={{{pattern!r}: 'local'}} to keep it with each client{other}"


def bytes_of(tensor: torch.Tensor) -> torch.Tensor:
    """Returns a tensor's elements in row-major order, as uint8."""
    plain = tensor.detach().dequantize() if tensor.is_quantized else tensor.detach().to_dense()
    return plain.contiguous().as_strided((plain.numel(),), (1,)).view(torch.uint8)


def _are_equal(first: torch.Tensor, second: torch.Tensor) -> bool:
    return torch.equal(bytes_of(first), bytes_of(second).to(first.device))  # A subclass may move the model.


def _get_buffer(model: torch.nn.Module, name: str) -> torch.Tensor | None:
    module, leaf = _owner(model, name)
    return getattr(module, leaf)


def _set_buffer(model: torch.nn.Module, name: str, buffer: torch.Tensor, value: torch.Tensor) -> None:
    """Sets a buffer's value, in place if possible, because several modules may share the buffer."""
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


def _persistent_names(model: torch.nn.Module) -> list[str]:
    return [name for name, _ in model.named_buffers(remove_duplicate=False) if _is_persistent(*_owner(model, name))]


def _tracks_statistics(module: torch.nn.Module) -> bool:
    return getattr(module, "track_running_stats", False)


def _is_frozen(module: torch.nn.Module) -> bool:
    return {parameter.requires_grad for parameter in module.parameters()} == {False}
