"""The base class of optimizers that wrap another one."""

import weakref
from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import cached_property
from operator import attrgetter
from typing import Any

import torch

from ..comm import Communicator
from ..errors import InvalidArgument
from ..runtime.membership.follower import follower_of
from ..runtime.torch_internals.checkpoint_callers import is_initializing_state
from ..runtime.torch_internals.dynamo import not_traced
from ..training.state.torch_checkpoint import pack
from .checks.model_wrappers import FirstPass
from .follower import OptimizerFollower


def _delegated(name: str, doc: str) -> Any:
    """Returns a property that reads and writes the wrapped optimizer's attribute."""
    return property(attrgetter(f"optimizer.{name}"), lambda self, value: setattr(self.optimizer, name, value), doc=doc)


class OptimizerWrapper(torch.optim.Optimizer):
    """Delegates to `optimizer`, which alone holds the parameter groups, state and hooks.

    Optimizer.__init__ is not called.
    """

    @property
    def optimizer(self) -> torch.optim.Optimizer:
        """The wrapped optimizer."""
        try:
            return self.__dict__["optimizer"]
        except KeyError:
            raise AttributeError("optimizer") from None

    @optimizer.setter
    def optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        if "optimizer" not in self.__dict__:
            FirstPass(self, optimizer)  # Its hooks come before those of a subclass, and so its error before others.
        self.__dict__["optimizer"] = optimizer

    _per_rank = staticmethod(pack)  # It marks a state_dict() that differs between ranks.

    @not_traced
    def _is_allocation_step(self) -> bool:
        """Whether this is the dummy step (lr=0) by which torch's get_state_dict() and set_state_dict() allocate state.

        Such a step must neither be counted nor consume residuals, and possibly only some ranks take it.
        """
        optimizer = self.optimizer
        # The rate is looked at first, or an optimizer without state would search the stack in every step.
        if optimizer.state or any(isinstance(lr := g.get("lr"), float) and lr for g in optimizer.param_groups):
            return False
        return is_initializing_state()

    own_options: Collection[str] = ()
    """Options of parameter groups that each rank may have its own of: ``optimizer.own_options = {"lr"}``, on all ranks.
    The others are compared now and then, and a difference raises MismatchError on all ranks."""

    # These let one training loop serve all kinds of wrappers.

    def clip_grad_norm_(
        self, max_norm: float, norm_type: float = 2.0, error_if_nonfinite: bool = False
    ) -> torch.Tensor:
        """Like `torch.nn.utils.clip_grad_norm_`, on the gradients that this rank's next ``step()`` uses.

        Returns:
            The norm before clipping: a scalar tensor.
        """
        parameters = [parameter for group in self.param_groups for parameter in group["params"]]
        return torch.nn.utils.clip_grad_norm_(parameters, max_norm, norm_type, error_if_nonfinite)

    def no_sync(self) -> AbstractContextManager[None]:
        """Returns a context for backward passes that only accumulate gradients.

        In this base class it does nothing, since no backward pass communicates.
        """
        return nullcontext()

    # What a pycoll.Handover needs.

    goes_on = False
    """Whether ranks may be lost, and come, in training."""

    @cached_property
    def _follower(self) -> OptimizerFollower:
        own = weakref.proxy(self)  # Dropping the last reference to an optimizer closes it.
        return OptimizerFollower(lambda: own._comm, lambda comm: own.move(comm), lambda: own._barrier())

    def move(self, comm: Communicator) -> None:
        """Switches to the communicator `comm`. Collective over `comm`. Newcomers switch from a single-rank
        communicator, then load a common_state()."""
        raise InvalidArgument(f'{type(self).__name__}.move: wanted an optimizer with on_failure="continue"')

    def _barrier(self) -> None:
        """Waits for all ranks, and with on_failure="continue" drops the lost ones. Collective."""
        self._comm.barrier()

    def _from_snapshot(self, state: dict[str, Any], readers: Sequence[Callable[..., Any]]) -> Any:
        """Returns the argument for load_state_dict() when a Snapshot is restored: by default `state` itself.

        A subclass may add other ranks' state. See from_snapshot() for the arguments.
        """
        return state

    def common_state(self) -> Any:
        """Returns the state that a joining rank must load after move(). Any existing rank can supply it."""
        return self.state_dict()

    def load_common_state(self, state: Any) -> None:
        """Loads the result of another rank's common_state()."""
        self.load_state_dict(state)

    def residuals(self) -> list[torch.Tensor]:
        """Returns this rank's error feedback residuals and their momentum, as flat tensors (not copies)."""
        return []

    # The wrapped optimizer's attributes.

    param_groups = _delegated("param_groups", "The wrapped optimizer's parameter groups.")
    state = _delegated("state", "The wrapped optimizer's state.")
    defaults = _delegated("defaults", "The wrapped optimizer's default options.")

    def __getattr__(self, name: str) -> Any:
        # This serves above all the dictionaries of hooks, so that a hook registered on either object runs once.
        if name == "optimizer":
            raise AttributeError(name)
        return getattr(self.optimizer, name)


follower_of.register(OptimizerWrapper, lambda optimizer: optimizer._follower)


def from_snapshot(optimizer: OptimizerWrapper, state: dict[str, Any], readers: Sequence[Callable[..., Any]]) -> Any:
    """Returns the argument for the optimizer's load_state_dict() when a Snapshot is restored.

    state: the saved state of one rank.
    readers: one function for each rank in the snapshot, which reads that rank's saved state.
    """
    return optimizer._from_snapshot(state, readers)
