"""Data-parallel training: a wrapper that averages gradients over ranks before any torch optimizer's step."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, Literal

import torch

from ..arguments import check_flag
from ..codec import Codec
from ..comm import Communicator, init
from ..membership.confirmation import confirm
from ..messages.agreement import agreement
from ..torch_internals.dynamo import compiles_callees, not_traced
from .broadcast import broadcast_state_dict
from .buckets import Named
from .checkpoint import gather_states, states_of
from .checks.shared_random import SharedRandom
from .compression import Compression, warn_if_idle
from .compression.gradient_codec import GradientCodec
from .compression.sparse_warning import warn_if_sparse
from .compression_mode import CompressionMode
from .data_parallel import DataParallelOptimizer
from .feedback.saved import broadcast_feedback
from .frameworks import TakesKeras
from .local.error_reset import ErrorReset
from .loss_scaling import share_overflow_
from .parameters import check_no_momentum, match_strides

__all__ = ["DistributedOptimizer"]


class DistributedOptimizer(DataParallelOptimizer, TakesKeras):
    """Wraps a torch optimizer so that every rank steps with the mean of all ranks' gradients.

    ::

        comm = pycoll.init()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        optimizer = pycoll.DistributedOptimizer(optimizer, model.named_parameters())
        for x, y in my_share_of_the_data:
            optimizer.zero_grad()
            loss(model(x), y).backward()
            optimizer.step()

    Gradients are stored in symmetric buckets (``comm.empty``) of one dtype each, filled in reverse parameter order;
    ``parameter.grad`` is a view of its bucket. A hook on each parameter counts gradients as the backward pass produces
    them, and a complete bucket is averaged in the background while the pass continues. Buckets start in the same order
    on every rank, whatever the order of the hooks. ``step()`` starts the remaining buckets, waits for all of them, then
    steps.

    A parameter that gets a gradient on some ranks only counts as zero on the others. A parameter with no gradient on
    any rank keeps ``grad=None``, so that the wrapped optimizer skips it, as in a single process.

    If each rank's loss is a mean over equally many samples, the result is that of a single process with the combined
    batch, except for the order of summation. For uneven shares, scale each rank's sum by ranks / samples in total.

    Construction is collective: it checks that ranks have the same model, then broadcasts parameters and optimizer state
    from rank 0. Buffers (running statistics) are not included; use ``optimizer.broadcast(model.buffers())``.

    Like any ``torch.optim.Optimizer``, it supports learning-rate schedulers, ``state_dict`` and closures. The wrapped
    optimizer is ``optimizer.optimizer``. Clipping (:meth:`clip_grad_norm_`, or torch's functions) and
    ``torch.amp.GradScaler`` see the averages. Call :meth:`synchronize` before anything else that reads or changes
    gradients between ``backward()`` and ``step()``.

    ``zero_grad(set_to_none=False)`` lets the backward pass accumulate straight into the bucket; after the default,
    ``None``, each new gradient is copied there. On the CPU, a gradient of 64 MiB or more that would have a bucket to
    itself is averaged where it is.

    A Keras 3 optimizer is changed in place and returned, and takes only `comm`, `codec` and `error_reset`
    (docs/keras.md).

    Args:
        optimizer: the optimizer to wrap. Its parameters are all on the CPU, or all on one CUDA device.
        named_parameters: ``model.named_parameters()``: names for messages; parameters among them that the optimizer
            does not have (frozen ones) are broadcast as well. Without it, names are ``group0.0``, ``group0.1``, ...
        comm: the ranks to average over, by default ``pycoll.init()``. Gradients are sent on a duplicate of it, so that
            your own collectives cannot interleave with them.
        bucket_bytes: the maximum size of a bucket (a larger parameter gets its own).
        codec: how gradients are compressed, ``"int8"`` for example; the same on all ranks. Error feedback is enabled;
            its residuals are kept per parameter and saved by ``state_dict()``. Small parameters, biases and
            normalisation stay dense. A :class:`pycoll.Compression` can change these defaults, and add clipping and
            momentum correction. ``"auto"`` measures the step and the link, and takes the mildest compression that
            hides the communication: none, int8, int4 or error reset.
        on_failure: with "continue", when ranks are lost, the survivors average their gradients of the current step
            again and continue with fewer ranks. This keeps a second copy of all gradients (and residuals), and costs
            two barriers per step. A rank that is not allowed to continue raises PartitionLost.
        on_members: called after each membership change with the survivors' member numbers.
        error_reset: sparse training. Gradients are not averaged: each rank steps its own optimizer, sends the largest
            parameter changes, and keeps the rest in the weights of its next forward pass. Between steps, all ranks
            have the same model. `codec` then compresses these changes; by default it sends 50 times fewer bytes than
            dense gradients on up to four ranks.

    Raises:
        InvalidArgument: an argument is invalid; the message names it.
        MismatchError: ranks have different models. Raised on every rank; names the first difference.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        named_parameters: Iterable[Named] | None = None,
        comm: Communicator | None = None,
        bucket_bytes: int = 25 << 20,
        codec: Codec | Compression | str | None = None,
        on_failure: Literal["raise", "continue"] = "raise",
        on_members: Callable[[list[int]], object] | None = None,
        *,
        error_reset: bool = False,
    ) -> None:
        who, comm = type(self).__name__, init() if comm is None else comm
        with agreement(comm, who) as facts:
            check_flag(who, "error_reset", error_reset)
            self._mode = CompressionMode(comm, codec, error_reset, continues=on_failure == "continue")
            how = self._compression = self._mode.gradients
            facts["codec"] = self._mode.description
            facts.update(self._take(optimizer, named_parameters, bucket_bytes, on_failure))
            self._mode.check(optimizer, self._parameters.named())
            if how and how.momentum:
                check_no_momentum(optimizer)
        self._codec = GradientCodec(how, self._parameters, continues=self.goes_on)
        self._random = SharedRandom(optimizer)
        self._generators: bytes | None = None
        super().__init__(comm, on_members)
        if how and not self._mode.auto:
            warn_if_idle(who, how, self._buckets.parameters())
            warn_if_sparse(who, comm.rank, how, self._buckets.parameters())

    # The method: bucket, hook, all-reduce, step.

    def _adopt(self, trained: list[Named]) -> None:
        if self._mode.needs_buckets:
            size = self._mode.bucket_bytes(trained, self._bucket_bytes)
            self._buckets.extend(self._codec.make_buckets(self._comm, trained, size))
        if self._mode.error_reset:
            self._mode.error_reset.add(trained)
        if self._buckets or self._mode.error_reset:
            self._hooks.add(parameter for _, parameter in trained)

    def _on_gradient(self, parameter: torch.Tensor) -> None:
        self._recovery.note_gradient()
        self._codec.scaling.note_pass()
        if self._mode.auto and self._buckets.is_syncing:
            self._mode.auto.timer.note_gradient(parameter)
        if self._mode.error_reset:
            return
        is_final = not self._codec.clips("before")  # That needs the norm of all gradients.
        if self._buckets.receive(parameter, is_final=is_final) and is_final:
            while self._buckets.is_next_full:
                if not self._buckets.launched:
                    self._codec.before_first_launch()
                self._buckets.launch_next()  # It starts an all-reduce in the background.

    def _finish_buckets(self) -> None:
        if not self._buckets.launched:
            self._codec.before_first_launch()
        with self._codec.around_average():
            self._run_round(self._allreduce, self._buckets.rewind)
            for bucket in self._buckets:
                bucket.finish()
        match_strides(self.optimizer)

    def _allreduce(self) -> None:
        self._buckets.launch_rest()
        self._post_checks()
        self._codec.launch()
        for bucket in self._buckets:
            bucket.wait()
        self._codec.wait()

    @compiles_callees
    def step(self, closure: Callable[[], Any] | None = None) -> Any:  # type: ignore[override]
        """Averages the remaining gradients, then steps the wrapped optimizer. Collective.

        Args:
            closure: evaluates the model again and returns the loss. The loss is averaged over ranks as well, so that
                line searches (LBFGS) make the same decisions on all ranks. With error reset it is this rank's own.

        Returns:
            What the wrapped optimizer returns: the (averaged) loss of the closure, or None.
        """
        if self._only_allocates():
            return self.optimizer.step()
        evaluate = self._begin_step(closure)
        result = self.optimizer.step() if evaluate is None else self.optimizer.step(evaluate)
        self._end_step()
        return result

    @not_traced
    def _begin_step(self, closure: Callable[[], Any] | None) -> Callable[[], Any] | None:
        self._bypass.begin_step()
        self._generators = None
        if self._mode.error_reset:
            self._merge_changes(self._mode.error_reset, has_closure=closure is not None)
        elif closure is None:
            self._average()
            if self._comm.size > 1 and not self.own_options:  # Ranks with their own options are meant to differ.
                self._generators = self._random.generators()
        else:
            return partial(self._evaluate, closure)
        return closure

    @not_traced
    def _end_step(self) -> None:
        if before := self._generators:
            self._repeat(lambda: self._random.end_step(self._comm, self._parameters.trained, before))
        self._codec.store.forget()
        if self._mode.error_reset:
            self._mode.error_reset.end_step()
        if self._mode.auto:
            self._mode.adapt(self.optimizer, self._parameters, self._codec, self._repeat_on_comm)
        super()._end_step()
        if self._mode.error_reset:
            self._mode.error_reset.launch(self._comm)  # It overlaps the next forward and backward pass.

    def _merge_changes(self, reset: ErrorReset, *, has_closure: bool) -> None:
        """Takes the place of the average of gradients under error reset."""
        self._check_open()
        self._check_gradients()
        reset.begin_step(has_closure=has_closure)

        def exchange() -> None:
            reset.launch(self._comm)  # Usually the last step has done so.
            self._post_checks()
            reset.wait()

        self._run_round(exchange, reset.rewind)
        self._after_average()
        reset.merge()
        if self._comm.size > 1:
            reset.gain.apply(self.optimizer)

    def _after_average(self) -> None:
        super()._after_average()
        if self._mode.auto:
            self._mode.auto.timer.note_average()

    # Gradients between backward() and step().

    def synchronize(self) -> None:
        """Averages all gradients now and waits, so that they may be read or changed before ``step()``. Collective.

        ::

            loss.backward()
            optimizer.synchronize()
            model.head.weight.grad.mul_(0.1)
            optimizer.step()  # does not average again

        With error reset it does nothing, since each rank steps with its own gradients.
        """
        if not self._mode.error_reset:
            self._average()
            self._bypass.note_average()

    def clip_grad_norm_(
        self, max_norm: float, norm_type: float = 2.0, error_if_nonfinite: bool = False
    ) -> torch.Tensor:
        """Like `torch.nn.utils.clip_grad_norm_`, on all averaged gradients. Call it before ``step()``. Collective.

        Returns:
            The norm before clipping: a scalar tensor. It is the same on every rank. With error reset each rank clips
            its own gradients, and this is the mean of their norms.
        """
        if not (reset := self._mode.error_reset):
            self.synchronize()
            return super().clip_grad_norm_(max_norm, norm_type, error_if_nonfinite)
        # A script that skips a step because of its norm must skip it on all ranks.
        reset.use_own_weights()
        try:
            own = super().clip_grad_norm_(max_norm, norm_type, error_if_nonfinite)
        except RuntimeError:
            if not error_if_nonfinite:
                raise
            own = torch.tensor(torch.nan)  # The other ranks must raise too.
        # A rank without gradients has a norm of another type and device.
        sent = own.to("cpu", torch.float64).reshape(1)
        norm = self._repeat(lambda: self._comm.allreduce(sent.clone(), op="avg"), lambda _: reset.rewind())[0].to(own)
        if error_if_nonfinite and not norm.isfinite():
            raise RuntimeError(
                f"clip_grad_norm_: rank {self._comm.rank} got a gradient norm of {norm}, wanted a finite one"
            )
        return norm

    @not_traced
    def zero_grad(self, set_to_none: bool = True) -> None:
        """Clears gradients. Collective after a backward pass whose step was skipped: finishes pending operations."""
        super().zero_grad(set_to_none)
        if self._mode.error_reset:
            self._mode.error_reset.on_zero_grad()

    def _before_unscaling(self) -> None:
        if not (reset := self._mode.error_reset):
            return self.synchronize()
        # All ranks must skip the same steps, and keep the same scale in case "auto" averages gradients again.
        reset.use_own_weights()
        gradients = self._parameters.gradients()
        if self._repeat(lambda: share_overflow_(self._comm, gradients), lambda _: reset.rewind()):
            reset.use_shared_weights()
        return None

    # Checkpoints.

    def state_dict(self) -> dict[str, Any]:
        """Returns the wrapped optimizer's state, which loads with or without pycoll, on any number of ranks.

        With a codec or error reset, the key ``"pycoll"`` holds this rank's residuals by parameter name. They differ
        between ranks, so each rank saves its own. It holds PowerSGD's factors and the choice of ``"auto"`` too. On the
        same ranks, training resumes bit for bit, unless ``"auto"`` then chooses differently.
        """
        state = self._state(is_common=False)
        return self._per_rank(state, has_own_state=self._has_own_state) if "pycoll" in state else state

    def full_state_dict(self, root: int = 0) -> dict[str, Any] | None:
        """Returns the state_dict with the residuals of all ranks, on rank `root`; None on the others. Collective."""
        own = ["pycoll", "state"] if self._has_own_state else ["pycoll"]
        return gather_states(self._comm, self.state_dict(), own, root)

    def common_state(self) -> Any:
        """Returns the state_dict without residuals, which differ between ranks."""
        return self._state(is_common=True)

    def load_state_dict(self, state_dict: dict[str, Any] | Sequence[dict[str, Any]]) -> None:  # type: ignore[override]
        """Loads on this rank. If only rank 0 has the checkpoint, call :meth:`broadcast_state` on all ranks afterwards.

        state_dict: this rank's state, a full state, or a list of every rank's state. The last two may come from a
        different number of ranks: the mean of the residuals over ranks stays as it was. A single rank's
        residuals are loaded by the rank that saved them; the others warn (RuntimeWarning) that theirs are lost.
        """
        comm, states = self._comm, states_of(state_dict)
        residuals, mode = self._codec.read(comm, states), self._mode.read(comm, self._parameters, states)
        own = states[comm.rank % len(states)]
        self.optimizer.load_state_dict(own if mode.error_reset and "state" in own else states[0])
        self._mode.load(comm, self._parameters, self._codec, mode)
        self._codec.load(comm, residuals)

    def broadcast_state(self, root: int = 0) -> None:
        """Overwrites parameters, optimizer state and hyperparameters with rank `root`'s. Collective."""
        if self._comm.size == 1:
            return
        self._mode.restart()
        self.broadcast(self._parameters.to_broadcast(), root)
        broadcast_state_dict(self._comm, self.optimizer, root)
        self._mode.broadcast(self._comm, self._parameters, self._codec, root)
        if self._compression:
            broadcast_feedback(self._comm, self._codec.store, root)
        self._recovery.raise_pending_loss()

    @property
    def _has_own_state(self) -> bool:
        """Whether the wrapped optimizer's state differs between ranks."""
        return self._mode.error_reset is not None

    def _state(self, *, is_common: bool) -> dict[str, Any]:
        own = self._mode.state_dict(self._comm, is_common=is_common)
        if not (own or self._compression):
            return self.optimizer.state_dict()
        return {**self.optimizer.state_dict(), "pycoll": self._codec.state_dict(self._comm, is_common=is_common) | own}

    # Other ranks.

    def move(self, comm: Communicator) -> None:
        """Switches to the communicator `comm`. Collective over `comm`. Newcomers switch from a single-rank
        communicator, then load a common_state(). After a PeerFailed, the survivors call this again."""
        if self.goes_on:
            self._mode.restart()
        self._move(comm)
        self._move_buckets()

    def residuals(self) -> list[torch.Tensor]:
        """This rank's error feedback residuals and their momentum, or those of error reset (not copies)."""
        return self._mode.error_reset.residuals() if self._mode.error_reset else self._codec.store.tensors()

    def _repeat_on_comm(self, work: Callable[[Communicator], Any]) -> Any:
        return self._repeat(lambda: work(self._comm))

    def _regroup(self, comm: Communicator) -> None:
        self._use(comm)
        self._move_buckets()
        confirm(comm)  # Where the result stands, no other confirmation follows.

    def _move_buckets(self) -> None:
        for bucket in self._buckets:
            bucket.move(self._comm)
        self._codec.move(self._comm)

    def stats(self) -> dict[str, Any]:
        """This rank's statistics for the gradient communicator, including wire bytes. See ``comm.stats``.

        With a codec, ``"buckets"`` describes each compressed bucket's last operation: ``parameters`` (names),
        ``elements``, ``density`` (fraction of the elements present in the result), ``residual_norm``, ``wire_bytes``
        sent, and ``encode_seconds``, ``wire_seconds`` and ``decode_seconds``.
        """
        return self._codec.add_stats(super().stats())

    def close(self) -> None:
        """Removes the hooks and closes the gradients' communicator; the wrapped optimizer stays usable. Dropping the
        last reference does the same."""
        if self._mode.error_reset:
            self._mode.error_reset.close()
        super().close()
        self._codec.close()
