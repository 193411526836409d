"""The parameters that a data-parallel optimizer owns, and their names."""

from collections.abc import Iterable

import torch

from ...errors import InvalidArgument
from ..buckets import Named
from . import check_all_known, check_named, check_parameters, describe
from .hooks import owners


class ParameterSet:
    """An optimizer's parameters with their names, divided into trained and frozen ones.

    named_parameters: gives the names. Any of its parameters that the optimizer lacks are only broadcast.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, named_parameters: Iterable[Named] | None) -> None:
        self.optimizer = optimizer
        self._named_parameters = check_named(named_parameters)
        self.trained: list[Named] = []
        self.frozen: list[Named] = []  # These were frozen when they were added.
        self.known: set[int] = set()  # These are the ids of both kinds.

    def named(self, *, is_strict: bool = False) -> list[Named]:
        """Returns the optimizer's parameters in order, with their names.

        is_strict: raise InvalidArgument if named_parameters was given and lacks one of them.
        """
        names = {id(parameter): name for name, parameter in self._named_parameters}
        named: list[Named] = []
        for g, group in enumerate(self.optimizer.param_groups):
            own_names = group.get("param_names")
            for i, parameter in enumerate(group["params"]):
                if is_strict and names and id(parameter) not in names:
                    raise InvalidArgument(
                        f"named_parameters lacks parameter {i} of group {g}, {describe(parameter)}; "
                        "pass model.named_parameters() of the model that the optimizer trains"
                    )
                default = own_names[i] if own_names else f"group{g}.{i}"
                named.append((names.get(id(parameter), default), parameter))
        return named

    def facts(self, named: list[Named]) -> dict[str, str]:
        """Returns each parameter's name, dtype, shape and group as text, which must be the same on all ranks.

        Raises InvalidArgument for a parameter that cannot be averaged.
        """
        check_parameters(named, owners)
        groups = self.optimizer.param_groups
        places = {id(p): f" in group {g}" for g, group in enumerate(groups) for p in group["params"] if g}
        return {
            f"parameter {i}": f"'{name}' {describe(parameter)}{places.get(id(parameter), '')}"
            for i, (name, parameter) in enumerate(named)
        }

    def add(self, named: list[Named]) -> list[Named]:
        """Adds parameters, and returns those that are trained."""
        trained = [entry for entry in named if entry[1].requires_grad]
        self.known.update(id(parameter) for _, parameter in named)
        self.frozen += [entry for entry in named if not entry[1].requires_grad]
        self.trained += trained
        return trained

    def to_broadcast(self) -> list[torch.Tensor]:
        """Returns the optimizer's parameters, followed by those in named_parameters that the optimizer lacks."""
        own = [parameter for group in self.optimizer.param_groups for parameter in group["params"]]
        ids = {id(parameter) for parameter in own}
        return own + [parameter for _, parameter in self._named_parameters if id(parameter) not in ids]

    def gradients(self) -> list[torch.Tensor]:
        """Returns the gradients of the optimizer's parameters that have one."""
        return [p.grad for group in self.optimizer.param_groups for p in group["params"] if p.grad is not None]

    def check_frozen(self, caller: str) -> None:
        """Raises InvalidArgument if a parameter has a gradient, but has no bucket because it was frozen."""
        for name, parameter in self.frozen:
            if parameter.grad is not None:
                raise InvalidArgument(
                    f"parameter '{name}' has a gradient but was frozen when {caller} was built; "
                    "freeze it after building that, or close() it and build another after unfreezing"
                )

    def check_added(self, caller: str, rank: int) -> None:
        """Raises InvalidArgument for parameters that the script has added to the wrapped optimizer directly."""
        if not all(self.known.issuperset(map(id, group["params"])) for group in self.optimizer.param_groups):
            check_all_known(caller, rank, self.optimizer, self.known)
