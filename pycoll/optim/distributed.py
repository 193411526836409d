"""Data-parallel training: a wrapper that averages gradients over ranks before any torch optimizer's step."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Literal

import torch

from ..codec import Codec
from ..comm import Communicator, init
from ..membership.confirmation import confirm
from ..messages.agreement import agreement
from .broadcast import broadcast_state_dict
from .buckets import Bucket, InPlaceBucket, Named, plan
from .checkpoint import gather_states, states_of
from .compressed_bucket import CompressedBucket, UsedParameters
from .compression import Compression, clip_, compression_of, warn_if_idle
from .continuing import ContinuingOptimizer
from .feedback.saved import broadcast_feedback, common_feedback, load_feedback, read_feedback, save_feedback
from .feedback.scaling import FeedbackScaling
from .feedback.store import FeedbackStore
from .loss_scaling import all_finite
from .parameters import check_no_momentum
from .sparse_warning import warn_if_sparse

__all__ = ["DistributedOptimizer"]


class DistributedOptimizer(ContinuingOptimizer):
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

    Args:
        optimizer: the optimizer to wrap. Its parameters are all on the CPU, or all on one CUDA device.
        named_parameters: ``model.named_parameters()``: names for messages; parameters among them that the optimizer
            does not have (frozen ones) are broadcast as well. Without it, names are ``group0.0``, ``group0.1``, ...
        comm: the ranks to average over, by default ``pycoll.init()``. Gradients are sent on a duplicate of it, so that
            your own collectives cannot interleave with them.
        bucket_bytes: the maximum size of a bucket (a larger parameter gets its own).
        codec: how gradients are compressed, ``pycoll.TopK(ratio=0.01)`` for example; the same on all ranks. Error
            feedback is enabled; its residuals are kept per parameter and saved by ``state_dict()``. Small parameters,
            biases and normalisation stay dense. A :class:`pycoll.Compression` can change these defaults, and add
            clipping and momentum correction.
        on_failure: with "continue", when ranks are lost, the survivors average their gradients of the current step
            again and continue with fewer ranks. This keeps a second copy of all gradients (and residuals), and costs
            two barriers per step. A rank that is not allowed to continue raises PartitionLost.
        on_members: called after each membership change with the survivors' member numbers.

    Raises:
        InvalidArgument: an argument is invalid; the message names it.
        MismatchError: ranks have different models. Raised on every rank; names the first difference.
    """

    _buckets: list[Bucket | CompressedBucket]  # type: ignore[assignment]

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        named_parameters: Iterable[Named] | None = None,
        comm: Communicator | None = None,
        bucket_bytes: int = 25 << 20,
        codec: Codec | Compression | str | None = None,
        on_failure: Literal["raise", "continue"] = "raise",
        on_members: Callable[[list[int]], object] | None = None,
    ) -> None:
        comm = init() if comm is None else comm
        with agreement(comm, type(self).__name__) as facts:
            self._compression = compression_of(codec)
            facts["codec"] = str(self._compression)
            facts["on_failure"] = self._take_continuation(on_failure, on_members)
            facts.update(self._take(optimizer, named_parameters, bucket_bytes))
            if self._compression and self._compression.momentum:
                check_no_momentum(optimizer)
        self._used: UsedParameters | None = None
        self._duplicate: Communicator | None = None  # UsedParameters may need one.
        self._store = FeedbackStore(self._compression)
        self._scaling = FeedbackScaling(self._store) if self._compression else None
        super().__init__(comm)
        if self._compression:
            trained = [entry.parameter for bucket in self._buckets for entry in bucket.entries]
            warn_if_idle(type(self).__name__, self._compression, trained)
            warn_if_sparse(type(self).__name__, comm.rank, self._compression, optimizer)

    def state_dict(self) -> dict[str, Any]:
        """Returns the wrapped optimizer's state, which loads with or without pycoll, on any number of ranks.

        With a codec, the key ``"pycoll"`` holds this rank's residuals by parameter name. They differ between ranks, so
        each rank saves its own. It holds PowerSGD's factors too. On the same ranks, training resumes bit for bit.
        """
        state = self.optimizer.state_dict()
        if not self._compression:
            return state
        seen = self._used.seen() if self._used else []
        return self._per_rank(
            {**state, "pycoll": {**save_feedback(self._comm, self._store, self._names()), "seen": seen}}
        )

    def full_state_dict(self, root: int = 0) -> dict[str, Any] | None:
        """Returns the state_dict with the residuals of all ranks, on rank `root`; None on the others. Collective."""
        return gather_states(self._comm, self.state_dict(), ["pycoll"], root)

    def move(self, comm: Communicator) -> None:
        """Switches to the communicator `comm`. Collective over `comm`. Newcomers switch from a single-rank
        communicator, then load a common_state(). After a PeerFailed, the survivors call this again."""
        self._go_over_to(comm)
        self._move_buckets()

    def residuals(self) -> list[torch.Tensor]:
        """This rank's error feedback residuals and their momentum, as flat tensors (not copies)."""
        return self._store.tensors()

    def common_state(self) -> Any:
        """Returns the state_dict without residuals, which differ between ranks."""
        if not self._compression:
            return self.optimizer.state_dict()
        own = common_feedback(self._comm, self._store, self._names())
        return {**self.optimizer.state_dict(), "pycoll": {**own, "seen": self._used.seen() if self._used else []}}

    def load_state_dict(self, state_dict: dict[str, Any] | Sequence[dict[str, Any]]) -> None:  # type: ignore[override]
        """Loads on this rank. If only rank 0 has the checkpoint, call :meth:`broadcast_state` on all ranks afterwards.

        state_dict: this rank's state, a full state, or a list of every rank's state. The last two may come from a
        different number of ranks: the mean of the residuals over ranks stays as it was. A single rank's
        residuals are loaded by the rank that saved them; the others warn (RuntimeWarning) that theirs are lost.
        """
        states = states_of(state_dict)
        saved = read_feedback(self._comm, self._store, self._names(), states)
        self.optimizer.load_state_dict(states[0])
        load_feedback(self._comm, self._store, self._names(), saved)
        if self._used:
            self._used.note({name for state in saved for name in state["seen"]})

    def step(self, closure: Callable[[], Any] | None = None) -> Any:  # type: ignore[override]
        """Averages the remaining gradients, then steps the wrapped optimizer. Collective.

        Args:
            closure: evaluates the model again and returns the loss. The loss is averaged over ranks as well, so that
                line searches (LBFGS) make the same decisions on all ranks.

        Returns:
            What the wrapped optimizer returns: the (averaged) loss of the closure, or None.
        """
        if self._only_allocates():
            return self.optimizer.step()
        if closure is None:
            self.synchronize()
            result = self.optimizer.step()
        else:
            result = self.optimizer.step(lambda: self._evaluate(closure))
        self._averaged = False
        self._store.forget()
        return result

    # What this one adds.

    def synchronize(self) -> None:
        """Averages all gradients now and waits, so that they may be read or changed before ``step()``. Collective.

        ::

            loss.backward()
            optimizer.synchronize()
            model.head.weight.grad.mul_(0.1)
            optimizer.step()  # does not average again
        """
        self._average()

    def clip_grad_norm_(
        self, max_norm: float, norm_type: float = 2.0, error_if_nonfinite: bool = False
    ) -> torch.Tensor:
        """Like `torch.nn.utils.clip_grad_norm_`, on all averaged gradients. Call it before ``step()``. Collective.

        Returns:
            The norm before clipping, the same on every rank: a scalar tensor.
        """
        self.synchronize()
        return super().clip_grad_norm_(max_norm, norm_type, error_if_nonfinite)

    def broadcast_state(self, root: int = 0) -> None:
        """Overwrites parameters, optimizer state and hyperparameters with rank `root`'s. Collective."""
        if self._comm.size == 1:
            return
        self._broadcast_parameters(root)
        broadcast_state_dict(self._comm, self.optimizer, root)
        if self._compression:
            broadcast_feedback(self._comm, self._store, root)
            self._await_unrepeated()

    def stats(self) -> dict[str, Any]:
        """This rank's statistics for the gradient communicator, including wire bytes. See ``comm.stats``.

        With a codec, ``"buckets"`` describes each compressed bucket's last operation: ``parameters`` (names),
        ``elements``, ``density`` (fraction of the elements present in the result), ``residual_norm``, ``wire_bytes``
        sent, and ``encode_seconds``, ``wire_seconds`` and ``decode_seconds``.
        """
        stats = super().stats()
        if self._duplicate:
            for name in ("wire_bytes", "saved_bytes"):
                stats[name] += self._duplicate.stats()[name]
        if self._compression:
            stats["buckets"] = [bucket.stats() for bucket in self._compressed()]
        return stats

    def close(self) -> None:
        """Removes the hooks and closes the gradients' communicator; the wrapped optimizer stays usable. Dropping the
        last reference does the same."""
        super().close()
        self._store.clear()
        if self._duplicate:
            self._duplicate.close()

    # Inside.

    def _names(self) -> dict[torch.Tensor, str]:
        return {entry.parameter: entry.name for bucket in self._buckets for entry in bucket.entries}

    def _adopt(self, named: list[Named]) -> None:
        super()._adopt(named)
        entries = [entry for bucket in self._compressed() for entry in bucket.entries]
        carriers = [bucket for bucket in self._buckets if isinstance(bucket, Bucket) and bucket.watched]
        seen = self._used.seen() if self._used else []
        self._used = UsedParameters(self._comm, entries, carriers) if entries else None
        if self._used:
            self._used.note(seen)
            # Recovery from a failure follows one communicator only.
            if not self._used.all_watched and self._comm.size > 1 and not self.goes_on:
                self._used.duplicate = self._duplicate = self._duplicate or self._comm.dup()

    def _make_buckets(self, trained: list[Named]) -> list[Bucket | CompressedBucket]:  # type: ignore[override]
        how = self._compression
        if self._comm.size == 1 and not how and not self.goes_on:
            return []
        buckets: list[Bucket | CompressedBucket] = []
        momentum = how.momentum if how else 0.0
        unwatched = [parameter for _, parameter in trained if how and how.takes(parameter)]
        for members in plan(trained, self._bucket_bytes, lambda p: (p.dtype, bool(how and how.takes(p)))):
            if how and how.takes(members[0][1]):
                buckets.append(CompressedBucket(self._comm, members, how, self._store))
            elif InPlaceBucket.suits(members) and not self.goes_on and not momentum:
                buckets.append(InPlaceBucket(self._comm, *members[0]))
            else:
                velocities = [self._store.add_dense_velocity(parameter) for _, parameter in members if momentum]
                buckets.append(Bucket(self._comm, members, momentum, velocities, unwatched))
                unwatched = []
        return buckets

    def _waits_for_all(self) -> bool:
        return self._clips("before")  # the norm is known when all gradients are

    def _on_gradient(self, b: int, s: int) -> None:
        if self._scaling:
            self._scaling.note_pass()
        super()._on_gradient(b, s)

    def _launch_next(self) -> None:
        self._begin_scaling()
        super()._launch_next()

    def _begin_scaling(self) -> None:
        if self._scaling and self._scaling.due and not self._launched:
            self._scaling.begin((self._used, self._used.progress if self._used else None))

    def _finish(self) -> None:
        self._begin_scaling()
        if self._store.scale is None:
            self._finish_buckets(None)
            return
        steps = False
        try:
            self._finish_buckets(self._store.scale)
            steps = all_finite(self._gradients())  # they are means, so all ranks find the same
        finally:
            if steps:
                self._store.commit()
            else:
                used, progress = self._store.rollback()
                if used:
                    used.progress = progress

    def _finish_buckets(self, scale: float | None) -> None:
        if self._clips("before"):
            clip_(self._gradients(), self._compression.clip_norm, scale)  # type: ignore[union-attr]
        rounds = self._rounds

        def restore(_: object) -> None:
            for bucket in self._buckets[: self._launched]:
                bucket.restore()
            self._rounds, self._launched = rounds, 0

        self._repeat(self._average_buckets, restore)
        for bucket in self._buckets:
            bucket.finish()
        if self._used:
            self._used.finish()
        self._match_strides()
        if self._clips("after"):
            clip_(self._gradients(), self._compression.clip_norm, scale)  # type: ignore[union-attr]

    def _match_strides(self) -> None:
        """Fused kernels ignore strides, and a model may have become channels_last since its buckets were made."""
        for parameter in (p for group in self.param_groups if group.get("fused") for p in group["params"]):
            if parameter.grad is not None and parameter.grad.stride() != parameter.stride():
                parameter.grad = torch.empty_like(parameter).copy_(parameter.grad)

    def _average_buckets(self) -> None:
        self._launch_rest()
        if self._used:
            self._used.launch()
        for each in self._averaging():
            each.wait()

    def _averaging(self) -> list[Bucket | CompressedBucket | UsedParameters]:
        return [*self._buckets, *([self._used] if self._used else [])]

    def _regroup(self, comm: Communicator) -> None:
        self._use(comm)
        self._move_buckets()
        confirm(comm)  # Where the result stands, no other confirmation follows.

    def _move_buckets(self) -> None:
        for each in self._averaging():
            each.move(self._comm)

    def _compressed(self) -> list[CompressedBucket]:
        return [bucket for bucket in self._buckets if isinstance(bucket, CompressedBucket)]

    def _clips(self, when: str) -> bool:
        how = self._compression
        return how is not None and how.clip_norm > 0 and how.clip == when

    def _gradients(self) -> list[torch.Tensor]:
        parameters = [p for group in self.param_groups for p in group["params"]]
        return [p.grad for p in parameters if p.grad is not None]
