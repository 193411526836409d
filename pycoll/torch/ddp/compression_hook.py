"""Compression inside DistributedDataParallel: a communication hook with error feedback.

    model = DistributedDataParallel(net)
    state = pycoll.torch.state(codec="auto", named_parameters=net.named_parameters())
    model.register_comm_hook(state, pycoll.torch.compress_hook)

The process group may be of any backend. Gradients travel over a communicator of pycoll's own, between the same ranks;
but in a group of a backend such as NCCL, a GPU encodes its gradients and the group carries the payloads. The
first bucket's device decides between the two.
"""

# No postponed annotations: DDP compares those of the hook with its own types.
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch
import torch.distributed as dist

from ...base.arguments import check_name
from ...base.logger import log
from ...codec import Codec
from ...comm import Communicator
from ...errors import DeviceError, InvalidArgument
from ...runtime.monitor.journal import journal
from ...runtime.torch_internals.checkpoint_planners import per_rank
from ...training.gradients.argument import hook_compression_or_none
from ...training.gradients.attached import ModelFeedback
from ...training.gradients.auto.auto_codec import read_choice
from ...training.gradients.auto.candidates import AVERAGING
from ...training.gradients.compression import Compression
from ...training.gradients.reducer import Reducer
from ...training.gradients.rotation import check_sketches
from ...training.gradients.saved import header, inherited, read_hook_states
from ...training.gradients.warnings import warn_if_idle, warn_if_sparse
from ...training.state.checkpoint import entries_of, full_state
from ..payloads.group_channel import start_as_ddp
from ..payloads.kernel_check import why_no_kernels
from .averaging import HookAveraging
from .bucket_work import bucket_future
from .connection import (
    Connection,
    connect_by_communicator,
    connect_by_group,
    has_gpu_backend,
    takes_cpu_tensors,
    why_not_by_group,
)
from .group_averaging import GroupAveraging
from .saved_buckets import SavedBuckets


class HookState(ModelFeedback):
    """The settings of compress_hook, and each parameter's error-feedback residual. Created by :func:`state`."""

    _is_implicit = False  # The script does not know of the hook, which therefore uses its backend's settings.
    _device: torch.device | None = None  # The buckets' device, once one has arrived.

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
        # It is parsed early, so that a state has its "auto" before the process group exists.
        self._parsed_compression: Compression | None = None
        self._current_connection: Connection | None = None
        if process_group is not None or dist.is_initialized():
            compression = self._connection.compression
        else:
            check_name("state", "on_failure", on_failure, ("raise", "continue"))
            compression = self._parsed_compression = hook_compression_or_none(codec)
        self._reducer = Reducer(compression, is_hook=True)
        self._layout = SavedBuckets([parameter for _, parameter in self._named] if compression else [])
        self._averaging: HookAveraging | None = None
        self._lacks_kernels = self._was_captured = False
        self._has_names, self._is_model_checked = bool(self._named), compression is None
        if compression:
            self._attach(parameter for _, parameter in self._named)
        journal().systems.add(self)

    @property
    def communicator(self) -> Communicator | None:
        """pycoll's communicator over the group's ranks, or None if the process group sends the encoded gradients."""
        return self._connection.communicator

    @property
    def _connection(self) -> Connection:
        """The Connection between the ranks. The first access creates it, and is collective.

        That access is in state(), or at the first use of a HookState that was created before init_process_group().
        """
        if self._current_connection is None:
            self._current_connection = self._connect(self._group or dist.group.WORLD)
        return self._current_connection

    def _connect(self, group: Any) -> Connection:
        codec, on_failure = self._codec, self._on_failure
        check_name("state", "on_failure", on_failure, ("raise", "continue"), rank=dist.get_rank(group))

        def parse() -> Compression | None:
            return self._parsed_compression or hook_compression_or_none(codec)

        if not self._travels_by(group):
            return connect_by_communicator(
                group, parse, self._timeout, on_failure, self._on_members, is_implicit=self._is_implicit
            )
        device = self._named[0][1].device if self._named else torch.device("cpu")
        connection = connect_by_group(group, parse, on_failure, device)
        if self._device or self._named or not takes_cpu_tensors(group):
            self._check_for_group(connection)
        return connection

    def _check_for_group(self, connection: Connection) -> None:
        """Raises InvalidArgument if `codec` or `on_failure` is unsupported when the process group sends the gradients.

        It is called once it is certain that the process group, and not a pycoll communicator, sends them.
        """
        if refusal := why_not_by_group(connection.compression, self._on_failure):
            raise InvalidArgument(refusal)

    def _travels_by(self, group: Any) -> bool:
        """Whether the encoded gradients are sent by the process group itself, and not by a pycoll communicator.

        That depends on the gradients' device, so before the first bucket the result is a guess.
        """
        device = self._device or (self._named[0][1].device if self._named and takes_cpu_tensors(group) else None)
        return has_gpu_backend(group) and (device is None or device.type == "cuda")

    def _begin(self, device: torch.device) -> HookAveraging:
        """Sets up the averaging at the first bucket, whose device decides how gradients travel. Collective."""
        self._device, group, reducer = device, self._group or dist.group.WORLD, self._reducer
        if self._current_connection and self._travels_by(group) != (self._current_connection.communicator is None):
            self._parsed_compression, self._current_connection = reducer.compression, None
        connection = self._connection
        is_by_group = connection.communicator is None
        if is_by_group:
            self._check_for_group(connection)
        if reducer.compression and (why := why_no_kernels(device, [connection.channel_on(device)])):
            if not reducer.auto or self._on_failure == "continue":
                raise DeviceError(
                    f"compress_hook: rank {connection.rank} got codec={reducer.compression.codec!r}, but {why}"
                )
            reducer.auto.announce(connection.rank, AVERAGING[0], why)
            self._lacks_kernels = True
        return (GroupAveraging if is_by_group else HookAveraging)(reducer, connection, self._layout)

    def _is_captured(self, buffer: torch.Tensor) -> bool:
        """Returns whether a CUDA graph is being captured with a codec in use. Rank 0 warns the first time.

        A graph would replay one step's codec decisions and random numbers, so captured gradients stay uncompressed.
        """
        compression = self._reducer.compression
        if not (compression and buffer.is_cuda and torch.cuda.is_current_stream_capturing()):
            return False
        if not self._was_captured and dist.get_rank(self._group) == 0:
            log.warning("compress_hook: codec=%r leaves gradients uncompressed inside a CUDA graph", compression.codec)
        self._was_captured = True
        return True

    def _start(self, bucket: Any) -> Any:
        buffer = bucket.buffer()
        is_captured = self._is_captured(buffer)
        if self._averaging is None and not is_captured:
            self._averaging = self._begin(buffer.device)
        if self._averaging is None or is_captured or self._lacks_kernels:
            return bucket_future(start_as_ddp(buffer, self._group or dist.group.WORLD))
        future = self._averaging.start(bucket)
        if not self._is_model_checked and (parameters := self._averaging.parameters_of_pass()):
            self._is_model_checked = True
            self._check_model(parameters)
        return future

    def _check_model(self, parameters: list[torch.Tensor]) -> None:
        """Attaches this state to the model and warns of an unsuitable codec, after the first backward pass.

        If the script has not passed named_parameters, the parameters are unknown before then.
        """
        compression = self._reducer.compression
        assert compression
        if compression.feedback and not self._named:
            self._attach(parameters)
        if not self._reducer.auto:
            warn_if_idle("compress_hook", compression, parameters)
        warn_if_sparse("compress_hook", self._connection.rank, compression, parameters)

    def stats(self) -> dict[str, Any]:
        """Returns the communicator's stats(), plus ``"buckets"``: each error-feedback bucket's ``residual_norm``."""
        views = [view for view in self._reducer.store.views if view.residual is not None]
        buckets = [{"residual_norm": self._reducer.store.residual_norm(view, torch.float64)} for view in views]
        return {**(self._current_connection.stats() if self._current_connection else {}), "buckets": buckets}

    def state_dict(self) -> dict[str, Any]:
        """Returns this rank's residuals and PowerSGD factors by parameter name, and each bucket's parameter names.

        Residuals differ between ranks, so each rank saves its own.
        """
        self._require_names()
        connection, reducer = self._connection, self._reducer
        residuals, factors = reducer.store.save_unscaled(), reducer.store.save_factors()
        names = {parameter: name for name, parameter in self._named}
        state = {
            **header(connection.rank, connection.size, reducer.store.step),
            "residuals": {name: residuals[p] for name, p in self._named if p in residuals},
            "factors": {names[p]: q for p, q in factors.items() if p in names},
            "buckets": [[names[p] for p in members if p in names] for members in self._layout.to_save()],
            "passes": self._layout.passes,
            "feedback": reducer.state_dict(),
            **reducer.auto_entry(),
        }
        return per_rank(state)

    def full_state_dict(self, root: int = 0) -> dict[str, Any] | None:
        """Returns the combined state_dicts of all ranks on rank `root` of the group; None on the others. Collective."""
        state = self.state_dict()
        return full_state(state, self._connection.channel.gather_object(state, root))

    def load_state_dict(self, states: dict[str, Any] | Sequence[dict[str, Any]]) -> None:
        """Loads this rank's state dict, or the state dicts of all ranks of the saved run, whose size may have differed.

        The residuals are redistributed so that their mean over the ranks is preserved.
        """
        self._require_names()
        rank, ranks, reducer = self._connection.rank, self._connection.size, self._reducer
        store, by_name = reducer.store, dict(self._named)
        kept = {name: p for name, p in self._named if "residuals" in store.dtypes and reducer.takes(p)}
        saved = read_hook_states(rank, ranks, kept, states, list(by_name))
        check_sketches(saved[0]["factors"], by_name, rank)
        if reducer.auto:
            reducer.auto.resume_averaging(read_choice(entries_of(saved[0], rank)))
        residuals = inherited(rank, ranks, saved, "residuals")
        store.step = max([store.step, *(state["step"] for state in saved)])
        store.clear()
        store.load("residuals", {p: residuals[name].contiguous() for name, p in self._named if name in residuals})
        store.load_factors({by_name[name]: q for name, q in saved[0]["factors"].items()})
        reducer.load_state_dict(saved[0]["feedback"])
        layout = {i: [by_name[name] for name in names] for i, names in enumerate(saved[0]["buckets"]) if names}
        self._layout.load(layout if reducer.compression else {}, saved[0]["passes"])

    def __deepcopy__(self, memo: dict[int, Any]) -> HookState:
        """Returns this same state, since a copy of the model, such as AveragedModel's, is not trained through it."""
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickles as None, since a pickled model is not connected to any ranks. Use state_dict() for checkpoints."""
        return type(None), ()

    def _require_names(self) -> None:
        if not self._named:
            raise InvalidArgument("state: a checkpoint needs names: pass named_parameters=model.named_parameters()")


def state(codec: Codec | Compression | str | None, **settings: Any) -> HookState:
    """Creates the state for compress_hook. Collective over the process group, which compares codecs.

    Before init_process_group(), that is left to the state's first use.

    Args:
        codec: one of pycoll.codec, or a pycoll.Compression for more options: feedback, residual, intra_node, and which
            parameters stay dense. Momentum and clipping need all buckets at once, and are rejected. None leaves all
            gradients dense. "auto" measures the step and the link, and chooses from none to low-rank factors. None,
            PowerSGD(rank) and SharedScale are unavailable if the process group itself has the payloads (NCCL with
            CUDA tensors, for example). On GPUs every rank needs pycoll's kernels; without them, "auto" chooses none.
        named_parameters: the model's, for state_dict() and load_state_dict(): residuals are kept by parameter, and
            saved by name. Optional.
        process_group: DDP's group, of any backend; the default group if none is given.
        timeout: deadline of every operation in seconds.
        on_failure: with "continue", when ranks are lost, the survivors average their gradients and continue. The
            process group does not recover, so the model must not use it: give DistributedDataParallel
            forward_sync_buffers=False, or before torch 2.13 broadcast_buffers=False.
        on_members: called after each membership change with the survivors' numbers, in a thread.
    """
    return HookState(codec, **settings)


def compress_hook(state: HookState, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
    """A hook for DistributedDataParallel.register_comm_hook(): averages gradients over ranks, compressed.

    Residuals are kept per parameter on this rank, even when DDP rebuilds its buckets, and are added in the next step.
    During that rebuild they pass through host memory, so a GPU never holds two copies.

    Under a GradScaler, with a codec that rolls its residual back, the last bucket waits for all others. An overflow
    then sets all gradients of that pass to NaN. A step that an optimizer took before that pass is kept.
    """
    return state._start(bucket)
