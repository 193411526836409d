"""What optimizers have in common that step on each rank alone, and average parameters over ranks afterwards."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch

from ...codec import Codec
from ...comm import Communicator
from ...errors import InvalidArgument
from ..broadcast import broadcast_state_dict, broadcast_tensors, group_facts, note_first_broadcast, training_stats
from ..buckets import Named
from ..checkpoint import entries_of, gather_states
from ..parameters import check_named, check_parameters, describe
from ..skipped_steps import unscale
from ..wrapper import OptimizerWrapper


class Flat:
    """Parameters side by side in one array, and back. Its memory is not theirs: numbers are copied, and converted.

    device: of the array; none: the parameters'.
    """

    def __init__(self, parameters: Sequence[torch.Tensor], device: str | None = None) -> None:
        self._parameters = parameters
        self.device = torch.device(device) if device else parameters[0].device if parameters else torch.device("cpu")
        self.shapes = [p.shape for p in parameters]
        self.count = sum(p.numel() for p in parameters)
        double = any(p.dtype == torch.float64 for p in parameters)
        self.dtype = torch.float64 if double else torch.float32

    def read(self) -> torch.Tensor:
        """A new array of the parameters as they are."""
        values = torch.empty(self.count, dtype=self.dtype, device=self.device)
        for part, parameter in zip(self._split(values), self._parameters, strict=True):
            part.copy_(parameter.detach())
        return values

    def write(self, values: torch.Tensor) -> None:
        """Overwrites the parameters."""
        for part, parameter in zip(self._split(values), self._parameters, strict=True):
            parameter.detach().copy_(part)

    def _split(self, values: torch.Tensor) -> list[torch.Tensor]:
        parts = values.split([shape.numel() for shape in self.shapes])
        return [part.view(shape) for part, shape in zip(parts, self.shapes, strict=True)]


class ModelAveragingOptimizer(OptimizerWrapper):
    """Wraps an optimizer of each rank's own model. Construction is collective: ranks compare their models, and take
    parameters (those that only named_parameters has, too) and optimizer state of rank 0."""

    def _take(
        self, optimizer: torch.optim.Optimizer, named_parameters: Iterable[Named] | None, codec: Codec | None
    ) -> dict[str, object]:
        """Checks and keeps the arguments that all kinds have; says what must be the same on all ranks. Comes before
        __init__(). codec: of what travels, for which no trained parameter may be float64."""
        who = type(self).__name__
        if not isinstance(optimizer, torch.optim.Optimizer):
            raise InvalidArgument(f"optimizer must be a torch.optim.Optimizer, got {type(optimizer).__name__}")
        if isinstance(optimizer, OptimizerWrapper):
            raise InvalidArgument(f"optimizer is a {type(optimizer).__name__}, which {who} cannot wrap")
        self.optimizer = optimizer
        others = check_named(named_parameters)
        given = {id(parameter): name for name, parameter in others}
        named = [
            (given.get(id(parameter), f"group{g}.{i}"), parameter)
            for g, group in enumerate(optimizer.param_groups)
            for i, parameter in enumerate(group["params"])
        ]
        check_parameters(named, {})
        own = {id(parameter) for _, parameter in named}
        self._outside = [parameter for _, parameter in others if id(parameter) not in own]
        for name, parameter in named:
            if parameter.is_complex():
                raise InvalidArgument(f"parameter '{name}' is {parameter.dtype}; wanted real numbers")
            if codec is not None and parameter.requires_grad and parameter.dtype == torch.float64:
                raise InvalidArgument(f"{who}: parameter '{name}' is float64; {codec!r} needs a 16- or 32-bit float")
        self._trained = [parameter for _, parameter in named if parameter.requires_grad]
        models = {f"parameter {i}": f"'{name}' {describe(parameter)}" for i, (name, parameter) in enumerate(named)}
        groups = group_facts(optimizer, {id(parameter): name for name, parameter in named})
        return {"the optimizer": type(optimizer).__name__, **models, **dict(groups)}

    def __init__(self, comm: Communicator) -> None:
        # Optimizer.__init__ is not called: groups, state and hooks live in the wrapped optimizer alone.
        self._comm = comm.dup()
        if comm.size > 1:
            own = [p for group in self.param_groups for p in group["params"]]
            broadcast_tensors(self._comm, own + self._outside, 0)
            broadcast_state_dict(self._comm, self.optimizer, 0)
        note_first_broadcast(self._comm)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.optimizer!r}, ranks={self._comm.size})"

    def __getstate__(self) -> dict[str, Any]:
        raise TypeError(f"a {type(self).__name__} cannot be pickled or copied; save its state_dict()")

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Clears this rank's gradients."""
        self.optimizer.zero_grad(set_to_none=set_to_none)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Not supported: the set of exchanged parameters is fixed at construction."""
        raise InvalidArgument(
            f"add_param_group: a {type(self).__name__} cannot take more parameters; close() it and build another"
        )

    _step_supports_amp_scaling = True

    def step(self, closure: Callable[[], Any] | None = None) -> Any:  # type: ignore[override]
        """Steps the wrapped optimizer locally, then performs any communication that is due. Collective.

        Returns what the wrapped optimizer returns. A rank whose GradScaler has found an infinity leaves out the local
        step, which counts all the same.
        """
        result = None
        if unscale(self):
            result = self.optimizer.step() if closure is None else self.optimizer.step(closure)
        self._communicate()
        return result

    def _communicate(self) -> None:
        """What ranks do together after a step."""
        raise NotImplementedError

    def _own(self, state_dict: dict[str, Any], part: str) -> dict[str, Any]:
        """What state_dict() saved besides the wrapped optimizer's. Raises InvalidArgument where that is not there."""
        own = state_dict.get("pycoll")
        if own is not None:
            entries_of(state_dict, self._comm.rank).part("pycoll").versioned()
        if own is None or part not in own:
            came = "one without 'pycoll' in it" if own is None else f"one whose 'pycoll' has {', '.join(map(str, own))}"
            raise InvalidArgument(
                f"load_state_dict: rank {self._comm.rank} wanted a state of a {type(self).__name__}, got {came}"
            )
        return own

    def full_state_dict(self, root: int = 0) -> dict[str, Any] | None:
        """Returns the combined state_dicts of all ranks on rank `root`; None on the others. Collective."""
        state = self.state_dict()
        return gather_states(self._comm, state, state, root)

    def stats(self) -> dict[str, Any]:
        """This rank's statistics for the parameter communicator, including wire bytes. See ``comm.stats``."""
        return training_stats(self._comm)

    def close(self) -> None:
        """Closes the communicator; the wrapped optimizer stays usable."""
        self._comm.close()
