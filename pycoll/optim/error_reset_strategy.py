"""A DistributedOptimizer's step under error reset: exchange parameter changes, then step with this rank's gradients."""

from collections.abc import Callable, Sequence
from typing import Any

import torch

from ..codec import Codec
from ..comm import Communicator
from ..runtime.torch_internals.dynamo import compiles_callees, not_traced
from ..training.gradients.loss_scaling import share_overflow_
from ..training.state.checkpoint import warn_of_loss
from ..training.state.state_dicts import Entries
from .buckets import Named
from .group import Group
from .local.error_reset import ErrorReset, read_states
from .parameters.parameter_set import ParameterSet
from .strategy import Closure, Strategy


class ErrorResetStrategy(Strategy):
    """The strategy in which each rank steps with its own gradients, and ranks average compressed parameter changes.

    ErrorReset does the exchange. This class also gives all ranks the same gradient norm and overflow decision.
    """

    has_own_state = True

    def __init__(self, group: Group, parameters: ParameterSet, codec: Codec | None) -> None:
        self._group, self._parameters = group, parameters
        self.reset = ErrorReset(codec)

    def add(self, trained: list[Named]) -> None:
        self.reset.add(trained)

    def zero_grad(self, optimizer: torch.optim.Optimizer, set_to_none: bool) -> None:
        optimizer.zero_grad(set_to_none=set_to_none)
        self.reset.on_zero_grad()

    def on_gradient(self, parameter: torch.Tensor) -> None:
        """Does nothing, since gradients are not sent."""

    def synchronize(self) -> None:
        """Does nothing, since each rank steps with its own gradients."""

    def is_synchronized(self) -> bool:
        return True

    def before_unscaling(self) -> None:
        # All ranks must skip the same steps, and keep the same scale in case "auto" averages gradients again.
        self.reset.use_own_weights()
        gradients = self._parameters.gradients()
        if self._run_with_recovery(lambda comm: share_overflow_(comm, gradients)):
            self.reset.use_shared_weights()

    def clip(self, clip: Callable[[], torch.Tensor], *, error_if_nonfinite: bool) -> torch.Tensor:
        # A script that skips a step because of its norm must skip it on all ranks.
        self.reset.use_own_weights()
        try:
            own = clip()
        except RuntimeError:
            if not error_if_nonfinite:
                raise
            own = torch.tensor(torch.nan)  # The other ranks must raise too.
        # A rank without gradients has a norm of another type and device.
        sent = own.to("cpu", torch.float64).reshape(1)
        norm = self._run_with_recovery(lambda comm: comm.allreduce(sent.clone(), op="avg"))[0].to(own)
        if error_if_nonfinite and not norm.isfinite():
            raise RuntimeError(
                f"clip_grad_norm_: rank {self._group.comm.rank} got a gradient norm of {norm}, wanted a finite one"
            )
        return norm

    def _run_with_recovery[Result](self, work: Callable[[Communicator], Result]) -> Result:
        """Runs collective work, and repeats it if a rank is lost and on_failure is "continue".

        A loss also interrupts the all-reduce of parameter changes that is in flight, so that is prepared again.
        """
        return self._group.repeat(lambda: work(self._group.comm), lambda _: self.reset.rewind())

    @compiles_callees
    def step(self, optimizer: torch.optim.Optimizer, closure: Closure | None) -> Any:
        self._merge_changes(optimizer, has_closure=closure is not None)
        result = optimizer.step() if closure is None else optimizer.step(closure)
        self._after_update()
        return result

    @not_traced
    def _merge_changes(self, optimizer: torch.optim.Optimizer, *, has_closure: bool) -> None:
        group, reset = self._group, self.reset
        group.bypass.begin_step()
        group.check_open()
        self._parameters.check_frozen(group.caller)
        self._parameters.check_added(group.caller, group.comm.rank)
        reset.begin_step(has_closure=has_closure)

        def exchange() -> None:
            reset.launch(group.comm)  # Usually the last step has done so.
            group.after_launches()
            reset.wait()

        group.run_round(exchange, reset.rewind)
        group.end_round()
        reset.merge()
        if group.comm.size > 1:
            reset.gain.apply(optimizer)

    @not_traced
    def _after_update(self) -> None:
        self.reset.end_step()

    def end_step(self) -> None:
        self._group.end_step(self._parameters.trained)
        self.reset.launch(self._group.comm)  # It overlaps the next forward and backward pass.

    def residuals(self) -> list[torch.Tensor]:
        return self.reset.residuals()

    def state_dict(self, *, is_common: bool) -> dict[str, Any]:
        return {"error_reset": self.reset.state_dict(self._group.comm, is_common=is_common)}

    def load(self, saved: list[dict[str, Any]]) -> None:
        self.reset.load(self._group.comm, saved)

    def broadcast(self, root: int) -> None:
        self.reset.step = self._group.comm.broadcast_object(self.reset.step, root)

    def cancel(self) -> None:
        self.reset.cancel()

    def close(self) -> None:
        self.reset.close()


def read_changes(
    comm: Communicator, trained: list[Named], saved: Sequence[Entries], *, is_wanted: bool
) -> list[dict[str, Any]]:
    """Validates the "pycoll" entries of the ranks' saved states, and returns the error reset state for load().

    Changes nothing.

    is_wanted: the optimizer will use error reset. If False, returns [], and warns if saved state is thereby dropped.
    """
    parts = [each.part("error_reset") for each in saved if "error_reset" in each.state]
    if is_wanted:
        return read_states(comm, trained, parts)
    if parts:
        cause = "drops the changes that the ranks had not sent, since it has no error_reset"
        warn_of_loss("DistributedOptimizer", comm.rank, cause)
    return []
