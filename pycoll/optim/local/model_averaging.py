"""The base class of optimizers that step on each rank alone, and average parameters over ranks afterwards."""

from collections.abc import Callable, Iterable
from typing import Any

import torch

from ...base.device_arrays import lacks_storage
from ...codec import Codec
from ...comm import Communicator
from ...errors import InvalidArgument
from ...runtime.torch_internals.checkpoint_callers import is_in_set_state_dict
from ...runtime.torch_internals.checkpoint_planners import PARAMETERS
from ...runtime.torch_internals.dynamo import compiles_callees, not_traced
from ...runtime.torch_internals.fsdp import modules_of
from ...training.state.checkpoint import entries_of, gather_states, states_of
from ..broadcast import broadcast_model, broadcast_state_dict, group_facts, note_first_broadcast, training_stats
from ..buckets import Named
from ..checks.bypass import BypassWatch
from ..parameters import check_all_known, check_named, check_parameters, describe
from ..shared_model import SharedModel
from ..skipped_steps import unscale
from ..wrapper import OptimizerWrapper
from .shards import clip_sharded_, is_dtensor, local, move_state_to_own_mesh, overwrite, position, same_shards, sharding


class ModelAveragingOptimizer(OptimizerWrapper):
    """Wraps an optimizer that steps each rank's own copy of the model.

    Construction is collective: ranks compare their models, and take rank 0's parameters, buffers and optimizer state.
    """

    _takes_shards = False

    def _set_up(
        self, optimizer: torch.optim.Optimizer, named_parameters: Iterable[Named] | None, codec: Codec | None
    ) -> dict[str, object]:
        """Checks and stores the common arguments before __init__(), and returns what must be the same on all ranks.

        codec: compresses the exchange; with one, no trained parameter may be float64.
        """
        caller = type(self).__name__
        if not isinstance(optimizer, torch.optim.Optimizer):
            raise InvalidArgument(f"optimizer must be a torch.optim.Optimizer, got {type(optimizer).__name__}")
        if isinstance(optimizer, OptimizerWrapper):
            raise InvalidArgument(f"optimizer is a {type(optimizer).__name__}, which {caller} cannot wrap")
        self.optimizer = optimizer
        self._sharded_modules = modules_of(self._parameters()) if any(map(is_dtensor, self._parameters())) else []
        self._reshard()
        others = check_named(named_parameters)
        given = {id(parameter): name for name, parameter in others}
        named = [
            (given.get(id(parameter), f"group{g}.{i}"), parameter)
            for g, group in enumerate(optimizer.param_groups)
            for i, parameter in enumerate(group["params"])
        ]
        check_parameters([(name, local(p) if self._takes_shards and is_dtensor(p) else p) for name, p in named], {})
        own = {id(parameter) for _, parameter in named}
        self._unoptimized = [parameter for _, parameter in others if id(parameter) not in own]
        if self._sharded_modules:  # A list that was made after an evaluation has unsharded copies, which are freed now.
            self._unoptimized = [parameter for parameter in self._unoptimized if not lacks_storage(local(parameter))]
        self._position = position(self._parameters() + self._unoptimized)
        self._names = given | {id(parameter): name for name, parameter in named}
        for name, parameter in named:
            if parameter.is_complex():
                raise InvalidArgument(f"parameter '{name}' is {parameter.dtype}; wanted real numbers")
            if codec is not None and parameter.requires_grad and parameter.dtype == torch.float64:
                raise InvalidArgument(f"{caller}: parameter '{name}' is float64; {codec!r} needs a 16- or 32-bit float")
        self._trained = [parameter for _, parameter in named if parameter.requires_grad]
        self._shapes = {id(parameter): parameter.shape for parameter in self._trained}
        self._parameter_ids = set(self._shapes)
        models = {f"parameter {i}": f"'{name}' {describe(p)}{sharding(p)}" for i, (name, p) in enumerate(named)}
        groups = group_facts(optimizer, {id(parameter): name for name, parameter in named})
        return {"the optimizer": type(optimizer).__name__, **models, **dict(groups)}

    def __init__(self, comm: Communicator) -> None:
        # Optimizer.__init__ is not called: groups, state and hooks live in the wrapped optimizer alone.
        self._comm = same_shards(type(self).__name__, comm, self._position)
        self._model = SharedModel(type(self).__name__)
        if comm.size > 1:
            broadcast_model(self._comm, self._parameters() + self._unoptimized, 0, local)
            broadcast_state_dict(self._comm, self.optimizer, 0)
            move_state_to_own_mesh(self.optimizer)
        if comm.size > 1 or self.goes_on:
            self._model.broadcast(self._comm, self._trained, self._parameters() + self._unoptimized)
        note_first_broadcast(self._comm)
        self._bypass = BypassWatch(type(self).__name__, self._trained if comm.size > 1 and not self._position else [])

    def _parameters(self) -> list[torch.Tensor]:
        return [parameter for group in self.param_groups for parameter in group["params"]]

    def _reshard(self) -> None:
        """Frees the root module's gathered parameters, which FSDP2 keeps after an evaluation even if they go stale."""
        for module in self._sharded_modules:
            module.reshard()

    def _check_parameters(self) -> None:
        """Raises InvalidArgument for a resized parameter, and for trained ones that ranks do not exchange."""
        caller, rank = type(self).__name__, self._comm.rank
        for parameter in self._parameters():
            shape = self._shapes.get(id(parameter), parameter.shape)
            if shape != parameter.shape:
                raise InvalidArgument(
                    f"{caller}: parameter '{self._names[id(parameter)]}' has changed its shape from {list(shape)} to "
                    f"{list(parameter.shape)}; close() the {caller} and build another"
                )
        if self._comm.size > 1:
            check_all_known(caller, rank, self.optimizer, self._parameter_ids)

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

    def clip_grad_norm_(
        self, max_norm: float, norm_type: float = 2.0, error_if_nonfinite: bool = False
    ) -> torch.Tensor:
        """Like `torch.nn.utils.clip_grad_norm_`, on this rank's own gradients.

        If they are sharded, the norm covers all ranks that share this copy of the model.

        Returns:
            The norm before clipping: a scalar tensor.
        """
        if self._position:
            return clip_sharded_(self._parameters(), max_norm, norm_type, error_if_nonfinite)
        return super().clip_grad_norm_(max_norm, norm_type, error_if_nonfinite)

    _step_supports_amp_scaling = True

    @compiles_callees
    def step(self, closure: Callable[[], Any] | None = None) -> Any:  # type: ignore[override]
        """Steps the wrapped optimizer locally, then performs any communication that is due. Collective.

        Returns what the wrapped optimizer returns. A rank whose GradScaler has found an infinity skips the local step,
        but still counts it, so that all ranks communicate in the same steps.
        """
        if self._is_allocation_step():
            return self.optimizer.step()
        result = None
        if self._begin_step(closure):
            result = self.optimizer.step() if closure is None else self.optimizer.step(closure)
        self._end_step(has_closure=closure is not None)
        return result

    @not_traced
    def _begin_step(self, closure: Callable[[], Any] | None) -> bool:
        """Checks the parameters and unscales the gradients. Returns False if the local step is to be skipped."""
        self._bypass.begin_step()
        self._check_parameters()
        self._before_step(closure)
        return unscale(self)

    @not_traced
    def _end_step(self, *, has_closure: bool) -> None:
        if has_closure:  # It has only now made the gradients.
            self._check_parameters()
        self._communicate()
        self._bypass.end_step()

    def _before_step(self, closure: Callable[[], Any] | None) -> None:
        """Lets a subclass inspect the parameters before the local step, as the script has left them."""

    def _communicate(self) -> None:
        """Runs the communication that is due after a step."""
        raise NotImplementedError

    def _state_with(self, own: dict[str, Any]) -> dict[str, Any]:
        """Returns the wrapped optimizer's state, with `own` under the key "pycoll"."""
        return self._per_rank({**self.optimizer.state_dict(), "pycoll": own}, list(map(local, self._trained)))

    def _restore(self, state_dict: Any, load: Callable[[Any], None]) -> bool:
        """Calls `load` with the list of saved states, then restores this rank's parameters if they were saved too.

        Returns whether they were, as they are in a state from torch.distributed.checkpoint.
        """
        states = states_of(state_dict)
        values = states[0].get(PARAMETERS, []) if len(states) == 1 else []
        got, wanted = ([list(local(tensor).shape) for tensor in each] for each in (values, self._trained))
        if values and got != wanted:
            raise InvalidArgument(f"load_state_dict: the state has parameters or shards of {got}, wanted {wanted}")
        load(states)
        move_state_to_own_mesh(self.optimizer)
        if values:
            self._reshard()
            for parameter, value in zip(self._trained, values, strict=True):
                overwrite(parameter, value)
        return bool(values)

    def _pycoll_entry(self, state_dict: dict[str, Any], part: str) -> dict[str, Any]:
        """Returns the entry "pycoll" of a state dict. Raises InvalidArgument if that is missing or lacks `part`."""
        own = state_dict.get("pycoll")
        if own is not None:
            entries_of(state_dict, self._comm.rank).part("pycoll").versioned()
        if own is None or part not in own:
            got = "one without 'pycoll' in it" if own is None else f"one whose 'pycoll' has {', '.join(map(str, own))}"
            if own is None and is_in_set_state_dict():
                got += "; the option flatten_optimizer_state_dict drops that entry"
            raise InvalidArgument(
                f"load_state_dict: rank {self._comm.rank} wanted a state of a {type(self).__name__}, got {got}"
            )
        return own

    def full_state_dict(self, root: int = 0) -> dict[str, Any] | None:
        """Returns the combined state_dicts of all ranks on rank `root`; None on the others. Collective."""
        state = self.state_dict()
        return gather_states(self._comm, state, state, root)

    def stats(self) -> dict[str, Any]:
        """Returns this rank's statistics for the parameter communicator, including wire bytes. See ``comm.stats``."""
        return training_stats(self._comm)

    def close(self) -> None:
        """Closes the communicator; the wrapped optimizer stays usable."""
        self._bypass.close()
        self._comm.close()
