"""Data-parallel training with the optimizer's state divided over ranks (ZeRO, Rajbhandari et al., arXiv 1910.02054)."""

import copy
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Literal

import torch

from ..base.arguments import check_name
from ..codec import Codec
from ..comm import Communicator, init
from ..errors import Error, InvalidArgument
from ..runtime.messages.agreement import agreement
from ..runtime.torch_internals.dynamo import not_traced
from ..training.gradients.argument import drop_auto_in_shared_memory, scatter_compression, shard_compression
from ..training.gradients.compression import Compression
from ..training.gradients.warnings import warn_if_idle, warn_if_sparse
from ..training.state.checkpoint import gather_states, states_of
from ..training.state.state_dicts import VERSION
from .broadcast import broadcast_state_dict, note_first_broadcast, on_host
from .buckets import Named
from .parameters.coupling import check_elementwise, check_separable, is_elementwise
from .sharding.compressed_bucket import Codecs
from .sharding.divided import DividedOptimizer
from .sharding.saved import read_carried, save_carried
from .sharding.state import Shards, by_parameter, check_saved
from .sharding.state_parts import Elements, assemble

__all__ = ["ShardedOptimizer"]


class ShardedOptimizer(DividedOptimizer):
    """Wraps a torch optimizer as :class:`DistributedOptimizer` does, and keeps 1/ranks of its state on each rank.

    ::

        optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
        optimizer = pycoll.ShardedOptimizer(optimizer, model.named_parameters())
        for x, y in my_share_of_the_data:
            optimizer.zero_grad()
            loss(model(x), y).backward()
            optimizer.clip_grad_norm_(1.0)
            optimizer.step()

    The backward pass reduce-scatters the averaged gradients; ``step()`` updates this rank's shard of the parameters and
    gathers all shards. Without codecs, every rank ends with the same model as with DistributedOptimizer.

    Visible differences: parameters become views of shared memory. Gradients are None once their bucket is complete, and
    after ``step()``: to accumulate, use :meth:`no_sync`. To clip, use :meth:`clip_grad_norm_`. :meth:`synchronize`
    gathers the full gradients, for anything else that has to read or change them, and for ``torch.amp.GradScaler``. The
    keys of ``state`` are this rank's parameter shards.

    As in DistributedOptimizer, a parameter that gets a gradient on no rank is skipped, a closure's loss is averaged,
    construction checks that ranks have the same model, and rank 0's model and state are used. A closure is
    evaluated once per step.

    Args:
        optimizer: the optimizer to wrap. Any existing state is sharded.
        named_parameters, comm, bucket_bytes: as DistributedOptimizer's.
        shard_gradients: frees a bucket's gradients once they are averaged; each rank keeps 1/ranks of the result.
            :meth:`synchronize` is then unavailable.
        on_failure, on_members: as DistributedOptimizer's. With "continue" each rank also updates a replica of another
            rank's shard (from another node, if there is one). State memory and update time double. Gradients are kept
            until all ranks have their averages, which rules out `shard_gradients`. A rank and its replica must not be
            lost together.
        split: "elements" gives every rank an equal share of each bucket, ignoring parameter boundaries; "parameters"
            assigns whole parameters, balanced by bytes. "auto" means "elements" for torch's elementwise optimizers
            (SGD, Adam, AdamW, Adagrad, RMSprop and similar), and "parameters" for all others (Muon, Adafactor, your
            own). An optimizer that couples parameters (LBFGS, Prodigy) is refused.
        codec: compresses gradients, with error feedback: any codec but PowerSGD and SharedScale, or a
            pycoll.Compression without momentum and clip_norm. The residual is not sharded: it takes 4 bytes on every
            rank for each compressed element. ``"auto"`` chooses among none, int8 and int4, and rounds stochastically
            instead of keeping a residual.
        weight_codec: compresses the gather after a step, "int8" for example. It sends the difference to the parameters
            that all ranks hold, which stay bitwise equal. The owner of a shard keeps the rounding error, steps the
            exact values, and sends the error later.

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
        shard_gradients: bool = False,
        split: str = "auto",
        on_failure: Literal["raise", "continue"] = "raise",
        on_members: Callable[[list[int]], object] | None = None,
        *,
        codec: Codec | Compression | str | None = None,
        weight_codec: Codec | Compression | str | None = None,
    ) -> None:
        comm = init() if comm is None else comm
        with agreement(comm, type(self).__name__) as facts:
            gradients = scatter_compression("ShardedOptimizer", comm.rank, codec)
            weights = shard_compression("ShardedOptimizer", comm.rank, "weight_codec", weight_codec)
            facts.update(codec=str(gradients), weight_codec=str(weights))
            if on_failure != "continue":  # Otherwise ranks of other hosts may join.
                gradients = drop_auto_in_shared_memory(gradients, comm)
            self._codecs = Codecs(gradients, weights)
            check_name("ShardedOptimizer", "split", split, ("auto", "elements", "parameters"))
            if_unknown = None
            if split == "auto":
                if_unknown = ', or pass split="parameters" if you know that it does not'
                split = "elements" if is_elementwise(optimizer) else "parameters"
            self._split, self._shards_gradients = split, bool(shard_gradients)
            facts.update(split=split, shard_gradients=self._shards_gradients)
            if self._shards_gradients and on_failure == "continue":
                raise InvalidArgument(
                    "ShardedOptimizer: on_failure='continue' keeps gradients for a retry, but "
                    "shard_gradients=True frees them; use only one of the two"
                )
            facts.update(self._take_arguments(optimizer, named_parameters, bucket_bytes, on_failure))
            if (
                comm.size > 1 or self.goes_on or isinstance(optimizer, torch.optim.LBFGS)
            ):  # Ranks may join a single one.
                check_separable("ShardedOptimizer", optimizer, "use DistributedOptimizer", if_unknown)
                if split == "elements":
                    check_elementwise("ShardedOptimizer", optimizer)
        self._shards = Shards(optimizer)
        super().__init__(comm, on_members)
        if self._comm.size > 1:
            broadcast_state_dict(self._comm, self.optimizer, 0)
        note_first_broadcast(self._comm)
        self._shards.cut_state()
        self._choose_first(lambda work: work._replace(scatters=True))
        trained = self._buckets.parameters()
        warn_if_sparse(type(self).__name__, comm.rank, gradients, trained)
        for compression in filter(None, (None if self._reducer.auto else gradients, weights)):
            warn_if_idle(type(self).__name__, compression, trained)

    # The methods of any torch optimizer.

    @not_traced
    def step(self, closure: Callable[[], Any] | None = None) -> Any:  # type: ignore[override]
        """Averages the remaining gradients, updates this rank's shard, and gathers the parameters. Collective.

        Returns:
            What the wrapped optimizer returns: the loss of the closure, averaged over ranks, or None.
        """
        if self._is_allocation_step():
            return None
        self._group.bypass.begin_step()
        if closure is None:
            self._average()
            return self._step(None)
        with torch.enable_grad():
            loss = closure()
            self._average()
            losses = [self._group.mean_loss(loss)]

        def evaluated() -> Any:
            if not losses:
                raise Error(f"{type(self.optimizer).__name__} evaluates its closure twice: it cannot be sharded")
            return losses.pop()

        return self._step(evaluated)

    @not_traced
    def zero_grad(self, set_to_none: bool = True) -> None:
        """Clears gradients. Collective after a backward pass whose step was skipped: finishes pending operations."""
        if self._buckets.is_started:
            self._finish_round()
        if self._buckets.is_averaged:
            self._reducer.discard_step()
        self.optimizer.zero_grad(set_to_none=set_to_none)
        self._note_zero_grad(self._parameters.known, set_to_none=set_to_none)
        self._buckets.is_averaged = False
        self._clear_gradients()

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Adds parameters, as the wrapped optimizer does. Collective: they are compared and broadcast from rank 0."""
        super().add_param_group(param_group)
        self._shards.cut_state()

    def state_dict(self) -> dict[str, Any]:
        """Returns this rank's state shard. Load it on the same rank, or a list of all shards on any number of ranks.

        An unsharded optimizer can load only a :meth:`full_state_dict`. With a codec, the key ``"pycoll"`` holds the
        compression errors that this rank has not sent yet. On the same ranks, training resumes bit for bit.
        """
        return self._per_rank({**self._shard_state(), **self._codec_state()})

    def _codec_state(self) -> dict[str, Any]:
        if not self._codecs:
            return {}
        return {"pycoll": save_carried(self._comm, self._reducer, self._compressed(), self._shards.numbers())}

    def _shard_state(self) -> dict[str, Any]:
        return {
            "version": VERSION,
            "param_groups": self._shards.groups(),
            "shards": self._shards.parts(self._shards),
            "rank": self._comm.rank,
            "ranks": self._comm.size,
        }

    def full_state_dict(self, root: int = 0) -> dict[str, Any] | None:
        """Returns the wrapped optimizer's plain, unsharded state_dict on rank `root`; None on the others. Collective.

        State is sent bucket by bucket, so only `root` ever holds more than its own shard and one bucket's state.
        With a codec, further keys hold what each rank has not sent yet; a plain optimizer ignores them.
        """
        self._group.check_open()
        state, number = {}, self._shards.numbers()
        for bucket in self._buckets:
            parts = by_parameter(self._comm.gather_object(on_host(self._shards.parts(bucket.pieces)), root) or [])
            for entry in bucket.entries:
                i, parameter = number[id(entry.parameter)], entry.parameter
                if i in parts:
                    state[i] = assemble(parts[i], Elements(parameter), 0, parameter.numel())
        full = {"state": state, "param_groups": copy.deepcopy(self._shards.groups()), **self._codec_state()}
        if self._codecs:
            return gather_states(self._comm, full, ["pycoll"], root)
        return full if self._comm.rank == root else None

    def load_state_dict(self, state_dict: dict[str, Any] | Sequence[dict[str, Any]]) -> None:  # type: ignore[override]
        """Loads this rank's shard. Not collective.

        state_dict: this rank's shard; a list of all shards in rank order, from any number of ranks; or a full
        state_dict, including one saved without pycoll.
        """
        states = states_of(state_dict)
        check_saved(states, self._shard_state())
        carried = read_carried(self._comm, self._codecs.store, self._compressed(), states)
        self._shards.load(states, self._comm.rank)
        self._mode = None
        carried.give(self._reducer, self._compressed(), self._shards.numbers())

    def stats(self) -> dict[str, Any]:
        """Returns this rank's statistics for the gradient communicator, including wire bytes. See ``comm.stats``.

        With a codec, ``"buckets"`` describes each compressed bucket's last reduce-scatter: ``parameters`` (names),
        ``elements``, ``residual_norm``, ``wire_bytes``, ``encode_seconds``, ``wire_seconds`` and ``decode_seconds``.
        """
        buckets = [stats for bucket in self._compressed() if (stats := bucket.stats())]
        return {**super().stats(), **({"buckets": buckets} if self._codecs.gradients else {})}

    # The methods that this wrapper adds.

    def synchronize(self) -> None:
        """Gathers the full averaged gradients on every rank, so that they may be read or changed before ``step()``.
        Collective. Costs an extra allgather, which :meth:`clip_grad_norm_` does not need."""
        if self._shards_gradients:
            raise InvalidArgument(
                "synchronize: no rank has whole gradients with shard_gradients=True; to clip, call clip_grad_norm_()"
            )
        self._average()
        if not self._has_full_gradients:
            self._repeat_gather(self._gather_gradients, means=True)
        self._has_full_gradients = True

    def _is_synchronized(self) -> bool:
        return self._buckets.is_averaged and self._has_full_gradients

    @torch.no_grad()
    def clip_grad_norm_(
        self, max_norm: float, norm_type: float = 2.0, error_if_nonfinite: bool = False
    ) -> torch.Tensor:
        """Like `torch.nn.utils.clip_grad_norm_`, on all averaged gradients. Call it before ``step()``. Collective.

        Returns:
            The norm before clipping, the same on every rank: a scalar tensor.
        """
        self._average()
        if self._has_full_gradients:
            self._reload_gradients()
        total = self._group.repeat(lambda: self._norm(norm_type))
        if error_if_nonfinite and not total.isfinite():
            raise RuntimeError(f"clip_grad_norm_: the norm of order {norm_type} of the gradients is {total}")
        torch.nn.utils.clip_grads_with_norm_([piece.own for piece in self._shards.all()], max_norm, total)
        return total

    def broadcast_state(self, root: int = 0) -> None:
        """Overwrites the model and hyperparameters with rank `root`'s; every rank keeps its shard of the state.
        Collective."""
        if self._comm.size == 1:
            return
        self._broadcast_model(root)
        self.load_common_state(self._comm.broadcast_object(self.common_state(), root))

    def close(self) -> None:
        """Removes the hooks, gives parameters memory of their own, and closes the gradients' communicator. The wrapped
        optimizer has only this rank's shard: to continue without pycoll, load a :meth:`full_state_dict` into a new
        one."""
        for bucket in self._buckets:
            bucket.release()
        super().close()
        self._codecs.store.clear()
