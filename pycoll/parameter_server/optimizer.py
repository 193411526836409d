"""Training over a parameter server: an optimizer whose step pushes gradients and pulls parameters."""

import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import torch

from ..base.arguments import check_whole
from ..comm import Communicator, init
from ..errors import InvalidArgument
from ..optim.buckets import Named
from ..optim.checks.bypass import BypassWatch
from ..optim.parameters import check_none_added
from ..optim.parameters.hooks import GradientHooks, patch_torch
from ..optim.parameters.untrained import IGNORED
from ..optim.skipped_steps import unscale
from ..optim.wrapper import OptimizerWrapper
from ..runtime.messages.agreement import agreement
from ..runtime.messages.requests import announce
from ..runtime.torch_internals.dynamo import not_traced
from ..training.gradients.loss_scaling import share_overflow_
from ..training.gradients.saved import heir_of
from ..training.state.checkpoint import full_state, gather_states, states_of
from ..training.state.checksums import INTERVAL
from ..training.state.parameter_names import match_names
from ..training.state.state_dicts import VERSION, Entries
from .arguments import check_arrays, check_saved, check_wait
from .edits import EditWatch
from .ending import Ending
from .parameter_server import ParameterServer
from .worker import Pending
from .worker_mean import average_gradients


class PSOptimizer(Ending, OptimizerWrapper):
    """Wraps a torch optimizer so that the servers of a :class:`ParameterServer` perform its steps.

    ::

        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with pycoll.PSOptimizer(optimizer, model.named_parameters(), servers=[0], workers=[1, 2]) as optimizer:
            if not optimizer.is_worker:
                optimizer.serve()
            else:
                for x, y in my_share_of_the_data:
                    optimizer.zero_grad()
                    loss(model(x), y).backward()
                    optimizer.step()

    By default every rank is both a worker and a server, and the script is the same as with
    :class:`DistributedOptimizer`. In mode "sync" the resulting parameters are also the same, up to rounding in sums,
    and clipping sees the workers' mean gradient, so all of them must clip.
    Learning-rate schedulers work: servers use the parameter group options of the first worker that has not closed.
    Finish with ``close()`` or the ``with`` block, after which rank 0 has the final model.

    Args:
        delay: 0: step() returns with the parameters that result from this push. 1: step() returns at once, with those
            from the previous push: communication overlaps with the next forward and backward pass, and gradients lag
            one more update.
        optimizer, named_parameters, comm, others: as in :class:`ParameterServer`.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        named_parameters: Iterable[Named],
        comm: Communicator | None = None,
        *,
        delay: int = 0,
        **others: Any,
    ) -> None:
        comm = init() if comm is None else comm
        with agreement(comm, "PSOptimizer") as facts:
            facts["delay"] = check_whole("PSOptimizer", "delay", delay, 0, 1)
            if isinstance(optimizer, OptimizerWrapper):
                raise InvalidArgument(f"PSOptimizer: optimizer is a {type(optimizer).__name__} already")
            patch_torch()
        self.server = ParameterServer(optimizer, named_parameters, comm, **others)
        self.optimizer = optimizer
        self._delay = delay
        self._pending: Pending | None = None
        settings = self.server._settings
        self._rank, self._first = comm.rank, min(settings.workers)
        self._has_residuals = bool(settings.codec)  # Nothing else of the state differs from worker to worker.
        self._continues = settings.on_failure == "continue"
        self._takes_means = takes_means = settings.mode.averages and len(settings.workers) > 1
        self._worker_comm = None
        if self._has_residuals or (takes_means and not self._continues):
            self._worker_comm = comm.split(0 if self.is_worker else None)
        self._hooks = GradientHooks(self)
        weakref.finalize(self, self._hooks.remove)
        if takes_means and self.is_worker:
            self._hooks.add(parameter for _, parameter in self.server.named_parameters)
        # Workers that share their overflows skip step() together. Any other must call it, to be counted.
        self._step_supports_amp_scaling = self._continues or not takes_means
        self._has_stepped, self._steps = False, 0
        self._known = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
        self._groups = len(optimizer.param_groups)
        self._watch = self.server._require_worker("PSOptimizer").watch() if self.is_worker else EditWatch([])
        self._bypass = BypassWatch("PSOptimizer", [p for _, p in self.server.named_parameters if p.requires_grad])

    @property
    def is_worker(self) -> bool:
        """True if this rank trains; else it calls serve()."""
        return self.server.is_worker

    def serve(self) -> None:
        """Serves requests on a server-only rank: see :meth:`ParameterServer.serve`."""
        self.server.serve()

    @not_traced
    def step(self, closure: Callable[[], Any] | None = None) -> Any:  # type: ignore[override]
        """Pushes the gradients and pulls the parameters. In mode "sync" all workers must call it equally often.

        closure: computes the loss and its gradients; called once.
        """
        if self._is_allocation_step() and self._has_stepped:  # The servers have the state already.
            return None
        loss = self.profile_hook_step(self._step)(self.optimizer, closure)  # It runs the hooks of a step.
        self._hooks.note_step()
        self._bypass.end_step()
        return loss

    def _step(self, _: torch.optim.Optimizer, closure: Callable[[], Any] | None = None) -> Any:
        loss, self._has_stepped = None, True
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        for name, parameter in self.server._unserved:
            if parameter.grad is not None:
                raise InvalidArgument(
                    f"step: rank {self._rank} got a gradient of '{name}', wanted none: servers do not hold "
                    f"{parameter.dtype}, so it must stay frozen"
                )
        check_none_added("PSOptimizer", self._rank, self.optimizer, self._known, self._groups)
        self._upload_edits()
        gradients = {
            name: parameter.grad for name, parameter in self.server.named_parameters if parameter.grad is not None
        }
        if not unscale(self):
            gradients = {}
        if self._delay:
            gradients = {name: gradient.clone() for name, gradient in gradients.items()}
        pending = self.server.push_pull(gradients, wait=False)
        if self._worker_comm and self._takes_means and not self._continues:
            self.server._buffers.statistics.post(self._worker_comm)  # This overlaps with the push and the pull.
        self._await_pull()  # This follows the push, which records the version behind its gradients.
        self._pending = pending
        if not self._delay:
            self._await_pull()
        if self._takes_means:
            self._share_buffers()
        return loss

    def _share_buffers(self) -> None:
        """Copies the first worker's buffers to all workers that step together, as DistributedOptimizer does."""
        self._steps += 1
        buffers, is_due = self.server._buffers, self._steps % INTERVAL == 0  # Training may change other buffers now.
        if (workers := self._worker_comm) and not self._continues:
            if is_due:
                buffers.note_mismatch()
            buffers.statistics.wait()
            buffers.end_step(lambda work: work(workers))
        elif (is_due or self._steps <= 2) and (name := buffers.keeps_changing()):
            raise InvalidArgument(
                f"PSOptimizer: training changes buffer '{name}', which the workers of mode \"sync\" cannot share with "
                f'on_failure="continue"; use DistributedOptimizer, or list it in the model\'s {IGNORED} if each '
                "worker may have its own"
            )

    def _before_clipping(self, parameters: list[torch.Tensor]) -> None:
        if self._continues or not self._worker_comm:
            raise InvalidArgument(
                'PSOptimizer: in mode "sync" with on_failure="continue", workers cannot clip their mean gradient; use '
                "DistributedOptimizer, or another mode"
            )
        average_gradients(self._worker_comm, parameters)

    def _before_unscaling(self) -> None:
        if self._worker_comm and not self._continues:
            share_overflow_(self._worker_comm, [p.grad for _, p in self.server.named_parameters if p.grad is not None])

    def _is_synchronized(self) -> bool:
        return False

    def synchronize(self) -> None:
        """Waits for the pending pull, so that the parameters are those after the last step(), unless the script
        has overwritten them since."""
        if self._pending is not None:
            with self._watch.preserving():
                self._await_pull()

    def _upload_edits(self) -> None:
        """Attaches the parameters that the training script has overwritten to the next push, so the servers adopt them.

        Servers can tell which elements were changed only if they have made no update since this worker's pull. So a
        change raises InvalidArgument unless the mode is "sync" and no pull is pending.
        """
        if self.server.mode.averages and self._pending is None:
            if written := self._watch.written():
                self.server._require_worker("push_pull").upload(written)
                self._watch.note()  # With a delay, no pull does so before the next step.
        elif changed := self._changed_names():
            raise InvalidArgument(
                f"step: on rank {self._rank}, parameter '{changed[0]}' was changed while the servers went on updating "
                "it, so the next pull would overwrite it; call optimizer.load_state_dict(optimizer.state_dict()) on "
                'all workers after the change, or use mode "sync" without a delay'
            )

    def _changed_names(self) -> list[str]:
        return [self.server._named[i][0] for i in self._watch.changed()]

    def _await_pull(self) -> None:
        if self._pending is not None:
            pending, self._pending = self._pending, None
            pending.wait()

    def state_dict(self) -> dict[str, Any]:
        """Returns the wrapped optimizer's state_dict with the servers' state. It loads with or without servers.

        Call it on workers. The key "pycoll" holds this worker's residuals, and the servers' values of parameters that
        workers store in 16 bits or receive through `pull_codec`.
        """
        self.synchronize()
        state, saved = self.server.checkpoint()
        for name in self._changed_names():  # On loading, the servers' values would replace the newer ones.
            saved["exact"].pop(name, None)
        self.optimizer.state.clear()
        self.optimizer.state.update(state)
        own = {**self.optimizer.state_dict(), "pycoll": {"version": VERSION, **saved}}
        return self._per_rank(own) if self._has_residuals else own

    def full_state_dict(self) -> dict[str, Any] | None:
        """Returns the state_dict with all workers' residuals on the lowest-ranked worker; None on the others. All
        workers call it."""
        state = self.state_dict()
        if self._worker_comm and self._has_residuals:
            return gather_states(self._worker_comm, state, ["pycoll"], 0)
        return state if self._rank == self._first else None

    def load_state_dict(self, state_dict: Any) -> None:
        """Loads a checkpoint into the workers and the servers. All workers call it, after loading the model.

        state_dict: this worker's state_dict(), a list of all workers' states, a full_state_dict(), or the state of the
        wrapped optimizer. Servers get parameters and state from the lowest-ranked worker. A list or a full state may
        come from another set of workers; the residuals are then redistributed so that their total effect on the model
        is unchanged. The remaining compression error of `pull_codec` is delivered at once.
        """
        self.synchronize()
        states = [self._validated_state(each) for each in states_of(state_dict)]
        parts = [each["pycoll"] for each in states if "pycoll" in each]
        is_one_workers = isinstance(state_dict, Mapping) and state_dict.keys() == states[0].keys()
        saved = parts[0] if parts and is_one_workers else parts
        state_dict = next((each for each in states if each.get("pycoll", {}).get("rank") == self._rank), states[0])
        self.optimizer.load_state_dict({key: value for key, value in state_dict.items() if key != "pycoll"})
        # The servers get the state as it was saved, since the optimizer casts what it loads to the parameters' dtypes.
        numbers = [number for group in state_dict["param_groups"] for number in group["params"]]
        parameters = [parameter for group in self.param_groups for parameter in group["params"]]
        state = {p: state_dict["state"].get(number, {}) for p, number in zip(parameters, numbers, strict=True)}
        self.server.restore(self.optimizer, state, saved)

    def _from_snapshot(self, state: dict[str, Any], readers: Sequence[Callable[..., Any]]) -> Any:
        """Returns the state that this worker loads from a snapshot, with other workers' residuals that it takes over.

        state: the state that one worker saved.
        readers: a function for each rank that saved. reader(prune) returns the part of that rank's state that `prune`
            selects.
        """
        own, workers = self._validated_state(state)["pycoll"], self.server._surviving_workers()
        if (own.get("workers"), own["rank"]) == (workers, self._rank):
            return state

        def prune(other: dict[str, Any]) -> dict[str, Any]:
            entry = other["pycoll"]
            taken = heir_of(entry["rank"], workers) == self._rank
            return {**entry, "exact": {}, "residuals": entry["residuals"] if taken else {}}

        return full_state(state, [{"pycoll": {**read(prune), "exact": own["exact"]}} for read in readers])

    def _validated_state(self, state: Any) -> dict[str, Any]:
        """Returns one rank's saved state with this model's parameter names.

        Raises InvalidArgument if the state is malformed or does not fit the parameters.
        """
        saved = Entries("PSOptimizer", state, self._rank)
        if "pycoll" in state:
            own = saved.part("pycoll").versioned()
            check_saved(state["pycoll"], self._rank)
            own.whole("rank")
            own.whole("step", -1)
            known = dict(self.server.named_parameters)
            parts = {}
            for what in ("residuals", "exact"):
                part = own.part(what)
                if invalid := [name for name, array in part.state.items() if not isinstance(array, torch.Tensor)]:
                    raise part.wrong(invalid[0], "a tensor")
                names = match_names(map(str, part.state), known)
                parts[what] = {names.get(name, name): array for name, array in part.state.items()}
            state = {**state, "pycoll": {**own.state, **parts}}
            check_arrays(parts, known, self._rank)
        saved.part("state")
        saved.get("param_groups")
        return dict(state)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Not supported: parameters are assigned to servers only once."""
        raise InvalidArgument("PSOptimizer: add groups to the optimizer before wrapping it")

    def stats(self) -> dict[str, Any]:
        """Returns this rank's statistics: see :meth:`ParameterServer.stats`."""
        return self.server.stats()

    def close(self, wait: bool | None = None) -> None:
        """Waits for the last pull, then closes: see :meth:`ParameterServer.close`."""
        check_wait(wait, self._rank)
        self._bypass.close()
        self._hooks.remove()
        try:
            self.synchronize()
        finally:
            if self._worker_comm:
                self._worker_comm.close()
            self.server.close(wait)

    def _fail(self, error: BaseException) -> None:
        self._hooks.remove()
        if self._worker_comm and not self._worker_comm.closed:
            announce(self._worker_comm, error)  # Other workers may be waiting for this one's gradients.
            self._worker_comm.close()
        self.server._fail(error)


__all__ = ["PSOptimizer"]
