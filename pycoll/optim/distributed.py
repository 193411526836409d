"""Data-parallel training: a wrapper that averages gradients over ranks before any torch optimizer's step.

This module has the public interface and checkpointing. The gradient hook, all-reduce and step are in averaging.py.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, Literal

import torch

from ..base.arguments import check_flag
from ..codec import Codec
from ..comm import Communicator, init
from ..errors import InvalidArgument
from ..runtime.membership.confirmation import confirm
from ..runtime.messages.agreement import agreement
from ..runtime.torch_internals.dynamo import compiles_callees, not_traced
from ..training.gradients.argument import compression_of, drop_auto_in_shared_memory, optimizer_codec
from ..training.gradients.auto.auto_codec import is_auto
from ..training.gradients.bucket_size import DEFAULT_BYTES
from ..training.gradients.compression import Compression
from ..training.gradients.reducer import Reducer
from ..training.gradients.warnings import warn_if_idle, warn_if_sparse
from ..training.state.checkpoint import entries_of, gather_states, states_of
from ..training.state.torch_checkpoint import pack_optional, unpack_optional
from .averaging import GradientAveraging
from .broadcast import broadcast_state_dict
from .buckets import Named
from .buckets.builder import BucketBuilder
from .buckets.codec_buckets import CodecBuckets, read_without_codec, state_without_codec
from .buckets.order import KEY as ORDER
from .data_parallel import DataParallelOptimizer
from .error_reset_strategy import ErrorResetStrategy, read_changes
from .frameworks import TakesKeras
from .local.error_reset import obstacle
from .parameters import check_no_momentum
from .strategy import Strategy
from .strategy_switch import StrategySwitch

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

    Gradients are stored in symmetric buckets (``comm.empty``) of one dtype each; ``parameter.grad`` is a view of its
    bucket. A hook on each parameter counts gradients as the backward pass produces them, and a complete bucket is
    averaged in the background while the pass continues. Buckets start in the same order on every rank. The ranks
    compare now and then in which order gradients come, and arrange the buckets by it. ``step()`` starts the remaining
    buckets, waits for all of them, then steps.

    A parameter that gets a gradient on some ranks only counts as zero on the others. A parameter with no gradient on
    any rank keeps ``grad=None``, so that the wrapped optimizer skips it, as in a single process.

    If each rank's loss is a mean over equally many samples, the result is that of a single process with the combined
    batch, except for the order of summation. For uneven shares, scale each rank's sum by ranks / samples in total.

    Construction is collective: it checks that ranks have the same model, then broadcasts rank 0's parameters, frozen
    layers, buffers and optimizer state. Buffers that training changes follow rank 0's.

    Like any ``torch.optim.Optimizer``, it supports learning-rate schedulers, ``state_dict`` and closures. The wrapped
    optimizer is ``optimizer.optimizer``. Clipping (:meth:`clip_grad_norm_`, or torch's functions) and
    ``torch.amp.GradScaler`` see the averages. Call :meth:`synchronize` before anything else that reads or changes
    gradients between ``backward()`` and ``step()``.

    ``zero_grad(set_to_none=False)`` lets the backward pass accumulate straight into the bucket; after the default,
    ``None``, each new gradient is copied there. On the CPU, a gradient of 64 MiB or more that would have a bucket to
    itself is averaged where it is.

    A Keras 3 optimizer is changed in place and returned, and takes only `comm`, `codec` and `error_reset`
    (docs/reference/keras.md).

    Args:
        optimizer: the optimizer to wrap. Its parameters are all on the CPU, or all on one CUDA device.
        named_parameters: ``model.named_parameters()``: names for messages; parameters among them that the optimizer
            does not have (frozen ones) are broadcast as well. Without it, names are ``group0.0``, ``group0.1``, ...
        comm: the ranks to average over, by default ``pycoll.init()``. Gradients are sent on a duplicate of it, so that
            your own collectives cannot interleave with them.
        bucket_bytes: the maximum size of a bucket (a larger parameter gets its own). Unless it is given, a codec that
            is not sparse takes smaller buckets between hosts, which start earlier in the backward pass.
        codec: how gradients are compressed, ``"int8"`` for example; the same on all ranks. Error feedback is enabled;
            its residuals are kept per parameter and saved by ``state_dict()``. Small parameters, biases and
            normalisation stay dense. A :class:`pycoll.Compression` can change these defaults, and add clipping and
            momentum correction. ``"auto"`` measures the step and the link, and takes the compression that reaches
            the dense loss soonest: none, int8, int4, Elias or low-rank factors. All of these average gradients.
        on_failure: with "continue", when ranks are lost, the survivors average their gradients of the current step
            again and continue with fewer ranks. This keeps a second copy of all gradients (and residuals), and costs
            two barriers per step. A rank that is not allowed to continue raises PartitionLost.
        on_members: called after each membership change with the survivors' member numbers.
        error_reset: sparse training. Gradients are not averaged: each rank steps its own optimizer, sends the largest
            parameter changes, and keeps the rest in the weights of its next forward pass. Between steps, all ranks
            have the same model. `codec` then compresses these changes; by default it sends 50 times fewer bytes than
            dense gradients on up to four ranks. With ``codec="auto"`` it only allows error reset, which is then used
            while the link is too slow for two bits.

    Raises:
        InvalidArgument: an argument is invalid; the message names it.
        MismatchError: ranks have different models. Raised on every rank; names the first difference.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        named_parameters: Iterable[Named] | None = None,
        comm: Communicator | None = None,
        bucket_bytes: int = DEFAULT_BYTES,
        codec: Codec | Compression | str | None = None,
        on_failure: Literal["raise", "continue"] = "raise",
        on_members: Callable[[list[int]], object] | None = None,
        *,
        error_reset: bool = False,
    ) -> None:
        caller, comm = type(self).__name__, init() if comm is None else comm
        with agreement(comm, caller) as facts:
            check_flag(caller, "error_reset", error_reset)
            compression, always_resets, reset_codec = optimizer_codec(caller, codec, error_reset=error_reset)
            facts["codec"] = f"{'auto' if is_auto(codec) else compression_of(codec)}{' with error_reset' * error_reset}"
            if on_failure != "continue":  # Otherwise ranks of other hosts may join.
                compression = drop_auto_in_shared_memory(compression, comm)
            self._compression = compression
            facts.update(self._take_arguments(optimizer, named_parameters, bucket_bytes, on_failure))
            if always_resets and (cause := obstacle(optimizer, self._parameters.named())):
                raise InvalidArgument(f"{caller}: error_reset cannot be used, since {cause}")
            if compression and compression.momentum:
                check_no_momentum(optimizer)
        super().__init__(comm, Reducer(compression), on_members)
        group, parameters = self._group, self._parameters
        self._codec = None
        if compression:
            self._codec = CodecBuckets(self._reducer, parameters, group.comm, bucket_bytes, continues=self.goes_on)
        auto = self._reducer.auto
        self._switch: StrategySwitch | None = None
        self._builder: BucketBuilder | None = None
        self._strategy: Strategy
        if always_resets and (comm.size > 1 or self.goes_on):  # Ranks may join a single one.
            self._strategy = ErrorResetStrategy(group, parameters, reset_codec)
        else:
            self._builder = BucketBuilder(group, parameters, self._buckets, self._bucket_bytes, self._codec)
            self._strategy = GradientAveraging(group, parameters, self._buckets, self._builder)
            if auto:
                self._switch = StrategySwitch(auto, group, parameters, self._strategy, self._buckets)
        self._start()
        self._choose_first(lambda work: work)
        if self._builder:
            self._builder.after_choice()
        if compression and not auto:
            warn_if_idle(caller, compression, self._buckets.parameters())
            warn_if_sparse(caller, comm.rank, compression, self._buckets.parameters())

    # A step, which the strategy carries out.

    def _add_trained(self, trained: list[Named]) -> None:
        (self._switch or self._strategy).add(trained)
        if self._buckets or self._strategy.has_own_state:
            self._hooks.add(parameter for _, parameter in trained)

    @not_traced
    def zero_grad(self, set_to_none: bool = True) -> None:
        """Clears gradients. Collective after a backward pass whose step was skipped: finishes pending operations."""
        if self._switch:  # A checkpoint that was loaded after that pass may have changed the strategy.
            self._switch.averaging.skip_step()
        self._strategy.zero_grad(self.optimizer, set_to_none)

    def _on_gradient(self, parameter: torch.Tensor) -> None:
        if self._group.recovery:
            self._group.recovery.note_gradient()
        self._reducer.note_gradient()
        self._strategy.on_gradient(parameter)

    @compiles_callees
    def step(self, closure: Callable[[], Any] | None = None) -> Any:  # type: ignore[override]
        """Averages the remaining gradients, then steps the wrapped optimizer. Collective.

        Args:
            closure: evaluates the model again and returns the loss. The loss is averaged over ranks as well, so that
                line searches (LBFGS) make the same decisions on all ranks. With error reset it is this rank's own.

        Returns:
            What the wrapped optimizer returns: the (averaged) loss of the closure, or None.
        """
        if self._is_allocation_step():
            return self.optimizer.step()
        if self._switch:
            self._switch.before_step()
        result = self._strategy.step(self.optimizer, closure)
        self._end_step()
        return result

    @not_traced
    def _end_step(self) -> None:
        if self._switch:
            self._strategy = self._switch.adapt(self.optimizer)
        self._strategy.end_step()
        self._hooks.note_step()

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
        self._strategy.synchronize()

    def clip_grad_norm_(
        self, max_norm: float, norm_type: float = 2.0, error_if_nonfinite: bool = False
    ) -> torch.Tensor:
        """Like `torch.nn.utils.clip_grad_norm_`, on all averaged gradients. Call it before ``step()``. Collective.

        Returns:
            The norm before clipping: a scalar tensor. It is the same on every rank. With error reset each rank clips
            its own gradients, and this is the mean of their norms.
        """
        clip = partial(super().clip_grad_norm_, max_norm, norm_type, error_if_nonfinite)
        return self._strategy.clip(clip, error_if_nonfinite=error_if_nonfinite)

    def _before_unscaling(self) -> None:
        self._strategy.before_unscaling()

    def _is_synchronized(self) -> bool:
        return self._strategy.is_synchronized()

    def _average(self) -> None:
        (self._switch.averaging if self._switch else self._strategy).synchronize()

    # Checkpoints.

    def state_dict(self) -> dict[str, Any]:
        """Returns the wrapped optimizer's state, which loads with or without pycoll, on any number of ranks.

        With a codec or error reset, the key ``"pycoll"`` holds this rank's residuals by parameter name. They differ
        between ranks, so each rank saves its own. It holds PowerSGD's factors and the choice of ``"auto"`` too. On the
        same ranks, training resumes bit for bit, unless ``"auto"`` then chooses differently. Where results depend on
        the order of buckets, the key ``"pycoll_bucket_order"`` holds it.
        """
        state = self._state(is_common=False)
        if self._builder and self._builder.changes_results:
            state = {**state, ORDER: self._builder.order.state_dict()}
        if "pycoll" in state:
            return self._per_rank(state, has_own_state=self._has_own_state)
        return pack_optional(state, ORDER) if ORDER in state else state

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
        residuals = self._codec.read(comm, states) if self._codec else read_without_codec(comm, states)
        entries = [entries_of(state, comm.rank).part("pycoll") for state in states if "pycoll" in state]
        choice = self._switch.read(entries) if self._switch else None
        resets = choice.error_reset if choice else self._has_own_state
        changes = read_changes(comm, self._parameters.trained, entries, is_wanted=resets)
        order = None
        if self._builder and (entry := unpack_optional(states[0], ORDER)) is not None:
            order = self._builder.order.read(entries_of(states[0], comm.rank).within(ORDER, entry))
        own = states[comm.rank % len(states)]
        self.optimizer.load_state_dict(own if changes and "state" in own else states[0])
        if self._switch and choice:
            self._strategy = self._switch.resume(choice)
        self._strategy.load(changes)
        if self._codec:
            self._codec.load(comm, residuals)
        if self._builder and order:
            self._builder.order.load(order)

    def broadcast_state(self, root: int = 0) -> None:
        """Overwrites the model, optimizer state and hyperparameters with rank `root`'s. Collective."""
        if self._comm.size == 1:
            return
        self._restart()
        self._broadcast_model(root)
        broadcast_state_dict(self._comm, self.optimizer, root)
        if self._switch:
            self._strategy = self._switch.broadcast(root)
        self._strategy.broadcast(root)
        if self._builder:
            self._builder.broadcast(root)
        if self._codec:
            self._codec.broadcast(self._comm, root)
        if self._switch:  # The broadcast is no part of the next step.
            self._switch.auto.restart()
        self._raise_pending_loss()

    def _restart(self) -> None:
        """Discards work in flight, so that all ranks begin the next step in the same state.

        Some ranks may have loaded a checkpoint or missed steps.
        """
        self._strategy.cancel()
        if self._switch:
            self._switch.auto.restart()

    @property
    def _has_own_state(self) -> bool:
        """Whether the wrapped optimizer's state differs between ranks."""
        return self._strategy.has_own_state

    def _state(self, *, is_common: bool) -> dict[str, Any]:
        comm, codec = self._comm, self._codec
        own = {"auto": self._switch.auto.state_dict()} if self._switch else {}
        own |= self._strategy.state_dict(is_common=is_common)
        if not (own or codec):
            return self.optimizer.state_dict()
        feedback = codec.state_dict(comm, is_common=is_common) if codec else state_without_codec(comm)
        return {**self.optimizer.state_dict(), "pycoll": feedback | own}

    # Other ranks.

    def move(self, comm: Communicator) -> None:
        """Switches to the communicator `comm`. Collective over `comm`. Newcomers switch from a single-rank
        communicator, then load a common_state(). After a PeerFailed, the survivors call this again."""
        if self.goes_on:
            self._restart()
        super().move(comm)
        if self._builder:
            self._builder.agree()
        self._move_buckets()

    def residuals(self) -> list[torch.Tensor]:
        """Returns this rank's error feedback residuals and their momentum, or those of error reset (not copies).

        With a quantizing codec and a GradScaler, the residuals are multiplied by the loss scale.
        """
        return self._strategy.residuals()

    def _regroup(self, comm: Communicator) -> None:
        self._group.use(comm)
        self._move_buckets()
        confirm(comm)  # If the interrupted work's result is kept, no other confirmation follows.

    def _move_buckets(self) -> None:
        self._reducer.connect(self._comm)
        for bucket in self._buckets:
            bucket.move(self._comm)
        if self._codec:
            self._codec.move(self._comm)

    def stats(self) -> dict[str, Any]:
        """Returns this rank's statistics for the gradient communicator, including wire bytes. See ``comm.stats``.

        With a codec, ``"buckets"`` describes each compressed bucket's last operation: ``parameters`` (names),
        ``elements``, ``density`` (fraction of the elements present in the result), ``residual_norm``, ``wire_bytes``
        sent, and ``encode_seconds``, ``wire_seconds`` and ``decode_seconds``.
        """
        return self._codec.add_stats(super().stats()) if self._codec else super().stats()

    def close(self) -> None:
        """Removes the hooks and closes the gradients' communicator; the wrapped optimizer stays usable. Dropping the
        last reference does the same."""
        try:
            self._strategy.close()
        finally:
            super().close()
            if self._builder:
                self._builder.close()
            if self._codec:
                self._codec.close()


def has_own_state(optimizer: object) -> bool:
    """Returns whether this is a DistributedOptimizer under error reset, whose ranks step with their own gradients."""
    return isinstance(optimizer, DistributedOptimizer) and optimizer._has_own_state
