"""The hook, the bucket size and the broadcasts that PYCOLL_CODEC gives a DistributedDataParallel."""

import functools
import math
import time
import weakref
from collections.abc import MutableMapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
import torch

from ...base.versions import release_of
from ...codec import parse
from ...errors import InvalidArgument
from ...runtime.environment.link_speed import LinkSpeed
from ...runtime.torch_internals.codec_option import NO_MATRIX, Option, stepped_optimizers
from ...training.gradients.auto.link_probe import latency_of
from ...training.gradients.bucket_size import DEFAULT_BYTES, MIB, bucket_bytes, least_bytes
from ...training.state.equal_tensors import EqualTensors, Send
from ..group import ProcessGroup
from ..payloads import copies
from ..payloads.group_channel import GroupChannel
from ..payloads.link import is_capturing, is_known_on_one_host, on_any_rank, spans_hosts, timeout_of
from .averaging import HookAveraging, gradients_in
from .bucket_work import bucket_future
from .compression_hook import HookState
from .connection import Connection
from .plain_mean import PlainMean

_SMALL_MODEL_BYTES = 4 * MIB  # Up to this size, "auto" keeps DDP's buckets and results on a low-latency link.
_SPARSE_BUCKET_BYTES = 4 * MIB  # A sparse codec selects within a bucket, so the size is part of what a script means.
_LOW_RANK_FACTOR = 8  # Each of its two factors takes an eighth of two bits, so its payloads are then as long.
_LOW_LATENCY_SECONDS = 0.008  # A link has low latency if an empty all-reduce takes less than this.
# A link is fast if it averages the sample within the first time. After the second, no further try is needed.
_SAMPLE_ELEMENTS, _FAST_SECONDS, _SURELY_SLOW_SECONDS = 1 << 16, 7e-4, 0.01
_COUNTED_PASSES = (5, 9)  # The bytes between these compressed passes are compared with those that the script sends.
_MODEL_KIND = "DistributedDataParallel"
_ONE_HOST_REASON = "all ranks are on one host"

_equal_tensors: weakref.WeakKeyDictionary[Any, EqualTensors] = weakref.WeakKeyDictionary()


class _ImplicitState(HookState):
    """The HookState that PYCOLL_CODEC installs without the script's knowledge.

    connection: another model's Connection to reuse, or None. The two models then share the channel, and the codec that
        codec="auto" chooses.
    """

    _is_implicit = True

    def __init__(self, option: Option, plain: PlainMean, device: torch.device, connection: Connection | None) -> None:
        self._option, self._plain, self._device, self._shared_connection = option, plain, device, connection
        super().__init__(option.codec, process_group=plain.group, timeout=timeout_of(plain.group))

    def _connect(self, group: Any) -> Connection:
        return self._shared_connection or super()._connect(group)

    def _begin(self, device: torch.device) -> HookAveraging:
        averaging = super()._begin(device)
        averaging.start_plain = self._plain.start
        return averaging

    def _check_model(self, parameters: list[torch.Tensor]) -> None:
        """Attaches the state to the model, and logs whether PYCOLL_CODEC compresses its gradients.

        The base class's warnings are omitted, since they concern arguments that the script never gave.
        """
        self._attach(parameters)
        if not self._reducer.auto:
            result = "compresses its gradients" if any(map(self._reducer.takes, parameters)) else NO_MATRIX
            self._option.say_of_model(_MODEL_KIND, [self._group], result)


class DefaultHook:
    """The DDP communication hook that PYCOLL_CODEC installs.

    Its set-up is collective, so it is put off until the first bucket: a forward pass may run on a single rank.

    connections: the Connections of the script's other models, by process group and device type.
    """

    def __init__(self, group: Any, option: Option, connections: MutableMapping[Any, Connection] | None = None) -> None:
        self._group, self._option = group, option
        self._report = functools.partial(option.say_of_model, _MODEL_KIND, [group])
        self._connections = {} if connections is None else connections
        self.plain = PlainMean(group)
        self._state: HookState | None = None
        self._copy_search = copies.CopySearch([group], self._report) if copies.may_have_copies(group.size()) else None
        # A pass is over when one of these parameters comes again.
        self._parameters_seen_in_pass: set[torch.Tensor] = set()
        self._stays_uncompressed = False
        self._passes, self._wire_bytes = 0, np.zeros(2)

    def __call__(self, bucket: Any) -> Any:
        if self._state is None and not self._stays_uncompressed:
            self._set_up(bucket)
        if self._state is None:
            return self._start_uncompressed(bucket)
        if self._passes < _COUNTED_PASSES[-1] and bucket.index() == 0:
            self._check_other_traffic(self._state)
        return self.plain.rescaled(self._state._start, bucket)

    def _set_up(self, bucket: Any) -> None:
        """Creates the HookState, or leaves the gradients uncompressed if all ranks are on one host. Collective.

        The decision is put off while CopySearch, which needs uncompressed passes, is still looking for copies of the
        model's layers on ranks outside the group.
        """
        device = bucket.buffer().device
        is_on_one_host = not spans_hosts(self._group, device)
        if self._copy_search:
            if is_capturing(device) or (
                self._parameters_seen_in_pass and self._parameters_seen_in_pass.isdisjoint(bucket.parameters())
            ):
                return
            self._parameters_seen_in_pass.clear()
            if self._copy_search.begin_pass(device):
                return
            self._copy_search = None
        self._stays_uncompressed = is_on_one_host
        if self._stays_uncompressed:
            self._report(f"stays as it is, since {_ONE_HOST_REASON}")
        else:
            self._state = self._make_state(device)

    def _start_uncompressed(self, bucket: Any) -> Any:
        future = bucket_future(self.plain.start(bucket.buffer()))
        if self._copy_search and not is_capturing(bucket.buffer().device):
            self._parameters_seen_in_pass.update(parameters := bucket.parameters())
            if self._copy_search.is_comparing:
                for parameter, gradient in zip(parameters, gradients_in(future.wait(), parameters), strict=True):
                    self._copy_search.publish(parameter, gradient)
        return future

    def _make_state(self, device: torch.device) -> HookState:
        connection = self._connections.get(key := (self._group, device.type))
        if on_any_rank([connection is None], [self._group], device)[
            0
        ]:  # Ranks collect a dead model at different times.
            connection = None
        state = _ImplicitState(self._option, self.plain, device, connection)
        self._connections[key] = state._connection
        if auto := state._reducer.auto:
            auto.caller, auto.optimizers = "DistributedDataParallel under PYCOLL_CODEC", stepped_optimizers
            auto.add_model()
        return state

    def _check_other_traffic(self, state: HookState) -> None:
        """Counts a compressed pass, and warns if the script's other collectives send more bytes than the hook.

        It can warn only if the process group is pycoll's, since other backends do not count bytes.
        """
        self._passes = 0 if state._reducer.is_idle else self._passes + 1
        if self._passes not in _COUNTED_PASSES or not isinstance(self._group, ProcessGroup) or not state.communicator:
            return
        before, counters = self._wire_bytes, (state._connection, self._group.communicator)
        self._wire_bytes = np.array([each.stats()["wire_bytes"] for each in counters])
        gradients, others = self._wire_bytes - before
        if self._passes == _COUNTED_PASSES[-1] and others > gradients > 0:
            argument = "forward_sync_buffers" if release_of(torch.__version__) >= (2, 13) else "broadcast_buffers"
            self._option.say_of_dense_bytes(
                self._group.rank(),
                f"{others / (others + gradients):.0%} of a step's bytes are not DDP's gradients, and travel "
                f"uncompressed; pass {argument}=False if they are buffers, or call collectives less often",
            )


def known_obstacle(group: Any) -> str:
    """Returns why a DDP model on this group needs no compression hook, or "". It does not communicate.

    "" means only that no reason is known yet.
    """
    is_known = is_known_on_one_host(group) and not copies.may_have_copies(group.size())
    return _ONE_HOST_REASON * is_known


def bucket_mib(group: Any, option: Option, trained: Sequence[torch.Tensor], *, may_measure: bool) -> float | None:
    """Returns DDP's bucket size in MiB under PYCOLL_CODEC, or None to keep DDP's default.

    With the default size, a model that stays uncompressed has bitwise the same results as without pycoll. The call is
    collective if `may_measure` is set.
    """
    if not all(parameter.is_cpu for parameter in trained):
        return None  # A GPU's backward pass is too quick for the Python of many buckets.
    if copies.may_have_copies(group.size()):
        return None
    cpu = torch.device("cpu")
    if not (may_measure and spans_hosts(group, cpu)):
        return None
    model_bytes = sum(parameter.nbytes for parameter in trained)
    if option.codec != "auto":
        return _bucket_bytes_for_codec(option.codec, model_bytes) / MIB
    # Until a codec is chosen, the script's own backend carries the buckets, so its latency and its rate count.
    channel = GroupChannel(group, cpu)
    latency = latency_of(channel)
    if latency < _LOW_LATENCY_SECONDS and model_bytes <= _SMALL_MODEL_BYTES:
        return None
    sample = torch.from_numpy(np.random.default_rng(channel.rank).standard_normal(_SAMPLE_ELEMENTS, np.float32))
    seconds = math.inf
    for turn in range(8):  # Noise only ever adds time, and so does TCP's slow start on a distant link.
        begin = time.perf_counter()
        channel.allreduce(sample, "avg")
        seconds = min(seconds, channel.allreduce(np.array([time.perf_counter() - begin]), "avg")[0] - latency)
        if seconds <= _FAST_SECONDS or (seconds >= _SURELY_SLOW_SECONDS and (turn or latency < _LOW_LATENCY_SECONDS)):
            break
    if seconds <= _FAST_SECONDS and latency < _LOW_LATENCY_SECONDS:
        return None
    speed = LinkSpeed.rounded(sample.nbytes / max(seconds, _FAST_SECONDS), latency)
    return bucket_bytes(model_bytes, least_bytes(speed)) / MIB


def _bucket_bytes_for_codec(name: str, model_bytes: int) -> int:
    codec = None
    with suppress(InvalidArgument):  # The first bucket reports it.
        codec = parse(name)
    if codec and codec.is_sparse:
        return _SPARSE_BUCKET_BYTES
    return min(
        bucket_bytes(model_bytes) * (_LOW_RANK_FACTOR if codec and codec.has_encoded_factors else 1), DEFAULT_BYTES
    )


def broadcast_state(group: Any, tensors: Sequence[torch.Tensor], send: Send) -> None:
    """Broadcasts a model's weights or buffers by calling `send`. Collective.

    If the group spans hosts, tensors that are already equal on all ranks may be skipped.
    """
    device = tensors[0].device
    if device.type not in ("cpu", "cuda") or is_capturing(device) or not spans_hosts(group, device):
        send(list(tensors))
    else:
        _equal_tensors.setdefault(group, EqualTensors()).broadcast(GroupChannel(group, device), tensors, send)
