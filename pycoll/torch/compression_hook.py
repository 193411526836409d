"""Compression inside DistributedDataParallel: a communication hook with error feedback.

    model = DistributedDataParallel(net)
    state = pycoll.torch.state(codec=pycoll.TopK(0.01), named_parameters=net.named_parameters())
    model.register_comm_hook(state, pycoll.torch.compress_hook)

The process group may be of any backend. Gradients travel over a communicator of pycoll's own, between the same ranks;
but where another backend has the group's CUDA tensors, NCCL for example, it carries the payloads, which the GPU makes.
"""

# No postponed annotations: DDP compares those of the hook with its own types.
import math
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, cast

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from ..arguments import check_name
from ..codec import Codec
from ..codec.parse import named
from ..comm import Communicator, ContinuingCommunicator
from ..errors import InvalidArgument
from ..messages.agreement import agreement
from ..optim.auto_codec import AVERAGING, CHOICES, AutoCodec, Workload, is_auto, read_choice
from ..optim.checkpoint import entries_of, full_state
from ..optim.compression import Compression, compression_of, warn_if_idle
from ..optim.compression.mean import CompressedMean
from ..optim.compression.overlap import BucketOverlap
from ..optim.compression.rotated_mean import RotatedMean
from ..optim.compression.rotation import check_sketches
from ..optim.compression.sparse_warning import warn_if_sparse
from ..optim.feedback.attached import ModelFeedback
from ..optim.feedback.layout import RowMajorLayout
from ..optim.feedback.saved import header, inherited, read_hook_states
from ..optim.feedback.scaling import FeedbackScaling
from ..optim.feedback.store import FeedbackStore
from ..optim.loss_scaling import all_finite, spread_overflow_
from ..torch_internals.checkpoint_planners import per_rank
from ..trace.journal import journal
from .bucket_work import BucketWork, Enqueued, SideStreams
from .group import make_group
from .group_link import GroupLink
from .group_mean import GroupMean, agree_by_group, average, has_gpu_backend
from .saved_buckets import BucketPlaces, SavedBuckets
from .work import Done, Work


class HookState(ModelFeedback):
    """The settings of compress_hook, and each parameter's residual. Created by :func:`state`."""

    _is_imposed = False  # The script does not know of the hook, which therefore follows Gloo's settings.

    def __init__(
        self,
        codec: Codec | Compression | str | None,
        named_parameters: Iterable[tuple[str, torch.Tensor]] = (),
        process_group: Any = None,
        timeout: float = 300.0,
        on_failure: str = "raise",
        on_members: Callable[[list[int]], object] | None = None,
    ) -> None:
        self._group, self._codec, self._timeout = process_group, codec, timeout
        self._on_failure, self._on_members = on_failure, on_members
        self._named = list(named_parameters)
        self._communicator: Communicator | None = None
        self._how: Compression | None = None
        self._hosts: list[str] = []  # of each rank, where the group carries the payloads
        self._connected = False
        if process_group is not None or dist.is_initialized():
            self._connect()
        else:
            check_name("state", "on_failure", on_failure, ("raise", "continue"))
            self._how = _compression_or_none(codec)
        self._store = FeedbackStore(self._how)  # Its step counts backward passes.
        self._scaling = FeedbackScaling(self._store) if self._how else None
        self._auto = self._how.codec if self._how and isinstance(self._how.codec, AutoCodec) else None
        self._overlap = BucketOverlap(self._how, continues=on_failure == "continue")
        self._places = BucketPlaces()
        self._gradients: dict[torch.Tensor, torch.Tensor] = {}  # of this pass, until they are sent
        self._index = math.inf  # of the last bucket that came
        self._pending: list[tuple[Work, torch.Tensor]] = []  # the buckets of this pass, if it is scaled
        self._unchecked: list[torch.Tensor] | None = []  # the parameters of the first pass, until it ends
        self._means: dict[int, CompressedMean | GroupMean] = {}  # by the number of DDP's bucket
        self._sizes: dict[int, int] = {}  # These are the elements of each that a codec takes.
        self._like: torch.Tensor | None = None  # It has their type and device.
        self._side = SideStreams()
        self._layout = SavedBuckets([parameter for _, parameter in self._named] if self._how else [])
        self._has_names = bool(self._named)
        if self._how:
            self._attach(parameter for _, parameter in self._named)
        journal().systems.add(self)

    @property
    def communicator(self) -> Communicator | None:
        """Over the group's ranks; None where the group carries the payloads."""
        self._connect()
        return self._communicator

    def _connect(self) -> None:
        """Collective, once: in state(), or at the first use of a state that was made before the process group."""
        if self._connected:
            return
        codec, on_failure = self._codec, self._on_failure
        self._group = self._group or dist.group.WORLD
        self._rank, self._ranks = dist.get_rank(self._group), dist.get_world_size(self._group)
        check_name("state", "on_failure", on_failure, ("raise", "continue"), rank=self._rank)
        if has_gpu_backend(self._group):
            if on_failure == "continue":
                raise InvalidArgument("state: on_failure is 'continue', but the group's own backend has GPU tensors")
            early = self._how  # A state that was made before the process group has its "auto" already.
            with self._on_own_device():
                self._how, self._hosts = agree_by_group(self._group, lambda: early or _compression_of(codec))
            if isinstance(self._how.codec, AutoCodec):
                self._how.codec.announces_none = self._is_imposed
        else:
            store = dist.PrefixStore("pycoll.hook", c10d._get_process_group_store(self._group))
            comm = make_group(
                store, self._rank, self._ranks, self._timeout, "hook", replaces_gloo=self._is_imposed
            ).communicator
            with agreement(comm, "state") as facts:
                self._how = self._how or _compression_or_none(codec)
                facts.update(codec=str(self._how), on_failure=on_failure)
            if on_failure == "continue":
                comm = cast("Communicator", ContinuingCommunicator(comm, self._on_members))
            self._communicator = comm
        self._connected = True

    def _on_own_device(self) -> AbstractContextManager[Any]:
        """NCCL sends objects from the current GPU, which is GPU 0 unless the script has selected one."""
        return torch.cuda.device_of(self._named[0][1]) if self._named else nullcontext()

    def stats(self) -> dict[str, Any]:
        """As ``comm.stats``; ``"buckets"`` has the ``residual_norm`` of each bucket with error feedback."""
        norms = [view.residual_norm(torch.float64) for view in self._store.views if view.residual is not None]
        counts = self._overlap.add_stats(self._communicator.stats()) if self._communicator else {}
        return {**counts, "buckets": [{"residual_norm": norm} for norm in norms]}

    def state_dict(self) -> dict[str, Any]:
        """Returns this rank's residuals and PowerSGD's factors by parameter name, and the names in each bucket.
        Residuals differ between ranks, so each rank saves its own."""
        self._want_names()
        self._connect()
        residuals, factors = self._store.save("residuals"), self._store.save_factors()
        names = {parameter: name for name, parameter in self._named}
        state = {
            **header(self._rank, self._ranks, self._store.step),
            "residuals": {name: residuals[p] for name, p in self._named if p in residuals},
            "factors": {names[p]: q for p, q in factors.items() if p in names},
            "buckets": [[names[p] for p in members if p in names] for members in self._layout.to_save()],
            "passes": self._layout.passes,
            **({"auto": self._auto.state_dict()} if self._auto else {}),
        }
        return per_rank(state)

    def full_state_dict(self, root: int = 0) -> dict[str, Any] | None:
        """Returns the combined state_dicts of all ranks on rank `root` of the group; None on the others. Collective."""
        state = self.state_dict()
        if self.communicator:
            return full_state(state, self.communicator.gather_object(state, root))
        every: Any = [None] * self._ranks if self._rank == root else None
        with self._on_own_device():
            dist.gather_object(state, every, dist.get_global_rank(self._group, root), self._group)
        return full_state(state, every)

    def load_state_dict(self, states: dict[str, Any] | Sequence[dict[str, Any]]) -> None:
        """Loads this rank's state, or the states of all former ranks. The mean of the residuals over ranks stays as it
        was."""
        self._want_names()
        self._connect()
        kept = {name: p for name, p in self._named if self._how and self._how.feedback and self._how.takes(p)}
        saved = read_hook_states(self._rank, self._ranks, kept, states, [name for name, _ in self._named])
        by_name = dict(self._named)
        check_sketches(saved[0]["factors"], by_name, self._rank)
        if self._auto and "auto" in saved[0]:
            choice = read_choice(entries_of(saved[0], self._rank).part("auto"))
            self._auto.choice = AVERAGING[-1] if choice.error_reset else choice
        residuals = inherited(self._rank, self._ranks, saved, "residuals")
        self._store.step = max([self._store.step, *(state["step"] for state in saved)])
        self._means = {}
        self._store.clear()
        self._store.load("residuals", {p: residuals[name].contiguous() for name, p in self._named if name in residuals})
        self._store.load_factors({by_name[name]: q for name, q in saved[0]["factors"].items()})
        layout = {i: [by_name[name] for name in names] for i, names in enumerate(saved[0]["buckets"]) if names}
        self._layout.load(layout if self._how else {}, saved[0]["passes"])

    def __deepcopy__(self, memo: dict[int, Any]) -> "HookState":
        """Itself: the copy of a model (AveragedModel makes one) does not train by it."""
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        """None, once it is loaded: a saved model has no ranks. What matters is in state_dict()."""
        return type(None), ()

    def _want_names(self) -> None:
        if not self._named:
            raise InvalidArgument("state: a checkpoint needs names: pass named_parameters=model.named_parameters()")

    def _mean(self, index: int, parameters: list[torch.Tensor]) -> CompressedMean | GroupMean:
        """What averages these parameters' gradients. It is replaced when DDP has rebuilt its buckets."""
        if known := self._means.get(index):
            if list(map(id, known.view.layout.keys)) == list(map(id, parameters)):
                return known
            self._store.retire(known.view)
        view = self._store.view(RowMajorLayout.without_gaps(parameters))
        self._means = {i: mean for i, mean in self._means.items() if mean.view in self._store.views}
        how = self._how
        assert how  # Without a codec no parameter is compressed.
        kind = RotatedMean if how.codec.wants_rotation else CompressedMean
        self._means[index] = (
            kind(how, view, self._overlap, index)
            if self.communicator
            else GroupMean(how, view, self._group, self._hosts)
        )
        return self._means[index]

    def _start(self, bucket: Any) -> Any:
        self._connect()
        index, last = self._places.of(bucket) if self._how else (bucket.index(), bucket.is_last())
        if self._how and self._unchecked is not None:
            self._unchecked += bucket.parameters()
            if last:
                parameters, self._unchecked = self._unchecked, None
                if self._how.feedback and not self._named:
                    self._attach(parameters)
                if not self._auto:
                    warn_if_idle("compress_hook", self._how, parameters)
                warn_if_sparse("compress_hook", self._rank, self._how, parameters)
        scaling = self._scaling
        first = index <= self._index
        if self._auto:
            self._adapt(self._auto, is_first=first)
            self._auto.timer.note_gradient(bucket.buffer())
            self._note_size(index, bucket.parameters(), is_first=first)
        if first and self._how:
            self._layout.begin_pass(self._communicator, self._group, last)
            # An earlier pass has shown that all ranks have the same kind of device, and so decide alike.
            if self._communicator and self._index != math.inf:
                self._overlap.open(self._communicator, bucket.buffer())
        self._index = index
        if self._auto and self._auto.choice == CHOICES[0] and not self._communicator:
            return self._ending(self._average_as_ddp(bucket, index, last), last)
        if scaling and first:
            self._pending = []
            if self._store.scale is not None:  # the last pass raised before its end
                self._store.commit()
            scaling.note_pass()
            if scaling.due:
                if scaling.has_stepped():  # one of several optimizers, since the last pass
                    self._store.forget()
                scaling.begin()
        if self._store.scale is None:
            work = self._average(bucket, index, last)
        else:
            spread_overflow_(bucket.buffer())
            work = self._average(bucket, index, last)
            self._pending.append((work, bucket.buffer()))
            if last:
                self._end_scaled_pass()
        return self._ending(work, last)

    def _ending(self, work: Any, last: bool) -> Any:
        """The future that DDP wants."""
        auto = self._auto if last else None

        def result(future: Any) -> Any:
            if auto:
                auto.timer.note_average()
            return future.value()[0]

        return work.get_future().then(result)

    def _adapt(self, auto: AutoCodec, *, is_first: bool) -> None:
        """Chooses the codec between two backward passes. Now and then it is collective."""
        if is_first and self._like is not None and auto.count_step():
            comm = self._communicator or cast("Communicator", GroupLink(self._group, self._hosts, self._like.device))
            sizes = [size for _, size in sorted(self._sizes.items()) if size]
            work = Workload(sizes, self._like, comm.size, allows_error_reset=False)
            choice = auto.decide(comm.rank, *auto.measure(comm, work), work)
            if choice == CHOICES[0] != auto.choice:
                self._store.load("residuals", {})
            auto.choice = choice

    def _note_size(self, index: int, parameters: list[torch.Tensor], *, is_first: bool) -> None:
        if is_first:
            self._sizes.clear()
        lossy = [p for p in parameters if self._how and self._how.takes(p)]
        self._sizes[index] = sum(p.numel() for p in lossy)
        if lossy and self._like is None:
            self._like = lossy[0].detach()

    def _average_as_ddp(self, bucket: Any, index: int, last: bool) -> Any:
        """With the bits that the script has without a hook, and with no residual."""
        self._layout.cut(index, last, bucket.parameters())
        self._store.step += last
        return dist.all_reduce(bucket.buffer().mul_(1 / self._ranks), group=self._group, async_op=True)

    def _end_scaled_pass(self) -> None:
        """Waits for all buckets, since an overflow in one of them takes back what all have left behind."""
        pending, self._pending = self._pending, []
        steps = False
        try:
            for work, _ in pending:
                work.wait()
            steps = all_finite(buffer for _, buffer in pending)
        finally:
            if steps:
                self._store.commit()
            else:
                self._store.rollback()
        if not steps:  # A scaler judges each optimizer by its own gradients, and none may step with these.
            for _, buffer in pending:
                buffer.fill_(math.nan)

    def _average(self, bucket: Any, index: int, last: bool) -> Work:
        parameters, buffer = bucket.parameters(), bucket.buffer()
        waited = bool(self._gradients)
        self._gradients.update(zip(parameters, buffer.split([p.numel() for p in parameters]), strict=True))
        step = self._store.step
        self._store.step += last
        works = []
        for number, members in self._layout.cut(index, last, parameters).items():
            works += self._average_part(number, {p: self._gradients.pop(p) for p in members}, step)
        if works:
            work: Work = BucketWork(works, buffer)
        else:
            work = Done([buffer]) if self._communicator else Enqueued(buffer, self._side)
        if waited:  # DDP takes the buckets before this one for finished, and reads them once this call returns.
            work.wait()
        return work

    def _average_part(self, index: int, gradients: dict[torch.Tensor, torch.Tensor], step: int) -> list[Any]:
        """Starts to average these gradients, by parameter; returns what is still under way."""
        lossy = [p for p in gradients if self._how and self._how.takes(p)]
        dense = [gradients[p] for p in gradients if not (self._how and self._how.takes(p))]
        if self.communicator is None:
            mean = self._mean(index, lossy) if lossy else None
            with self._side.behind_current(next(iter(gradients.values())).device):
                if isinstance(mean, GroupMean):
                    mean.average([gradients[p] for p in lossy], step, dense)
                else:
                    average(dense, self._group)
            return []
        works = []
        if dense:
            works.append(self.communicator.allreduce(dense, op="avg", wait=False))
        if lossy:
            mean = self._mean(index, lossy)
            flat, matrices = [gradients[p] for p in lossy], [gradients[p].view(p.shape) for p in lossy]
            work = mean.start(self.communicator, flat, matrices, step)  # type: ignore[union-attr]
            if self._how.codec.needs_matrices:  # type: ignore[union-attr]
                work.wait()  # it multiplies between two operations, which all ranks must start in one order: here
            else:
                works.append(work)
        return works


def _compression_or_none(codec: Any) -> Compression | None:
    return _compression_of(codec) if is_auto(codec) or named(codec) is not None else None


def _compression_of(codec: Any) -> Compression:
    if is_auto(codec):
        return Compression(AutoCodec("compress_hook"))
    how = compression_of(codec)
    if how is None or how.momentum or how.clip_norm:
        raise InvalidArgument(
            f"state: codec is {codec!r}, wanted a codec, or a Compression without momentum and clip_norm: a hook sees "
            "one bucket at a time"
        )
    return how


def state(codec: Codec | Compression | str | None, **settings: Any) -> HookState:
    """Creates the state for compress_hook. Collective over the process group, which compares codecs.

    Before init_process_group(), that is left to the state's first use.

    Args:
        codec: one of pycoll.codec, or a pycoll.Compression for more options: feedback, residual, intra_node, and which
            parameters stay dense. Momentum and clipping need all buckets at once, and are rejected. None leaves all
            gradients dense. "auto" measures the step and the link, and chooses among none, int8, int4 and Elias. None,
            PowerSGD and SharedScale are unavailable if the process group itself transports the payloads (NCCL with CUDA
            tensors, for example).
        named_parameters: the model's, for state_dict() and load_state_dict(): residuals are kept by parameter, and
            saved by name. Optional.
        process_group: DDP's group, of any backend; the default group if none is given.
        timeout: deadline of every operation in seconds.
        on_failure: with "continue", when ranks are lost, the survivors average their gradients and continue. The
            process group does not recover, so the model must not use it: give DistributedDataParallel
            broadcast_buffers=False.
        on_members: called after each membership change with the survivors' numbers, in a thread.
    """
    return HookState(codec, **settings)


def compress_hook(state: HookState, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
    """A hook for DistributedDataParallel.register_comm_hook(): averages gradients over ranks, compressed.

    Residuals are kept per parameter on this rank, even when DDP rebuilds its buckets, and are added in the next step.
    """
    return state._start(bucket)
