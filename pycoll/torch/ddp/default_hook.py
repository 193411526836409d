"""What PYCOLL_CODEC and PYCOLL_DDP_CODEC give to a DistributedDataParallel: its hook, buckets and broadcasts."""

from __future__ import annotations

import time
import weakref
from collections.abc import Sequence
from typing import Any, cast

import numpy as np
import torch

from ...comm import Communicator
from ...environment.settings import CODEC
from ...gradients.link_probe import latency_of
from ...rank_states.equal_tensors import EqualTensors, Send
from ...torch_internals.codec_option import Option
from ..group import ProcessGroup
from ..payloads.group_mean import start_as_ddp
from ..payloads.link import GroupLink, spans_hosts, timeout_of
from .bucket_work import bucket_future
from .carriers import CommunicatorCarrier
from .compression_hook import HookState

_SMALL_MIB, _LARGE_MIB = 4, 25  # DDP's 25 would start most of a small model's communication after the backward pass.
_FAR = 0.008  # From this latency on, further buckets cost more than their overlap saves.
_SAMPLE, _FAST, _SURELY_SLOW = 1 << 16, 7e-4, 0.01  # So many floats take less than these seconds, or more.
_COUNTED = (5, 9)  # The bytes between these compressed passes are compared with those that the script sends.

_equal_tensors: weakref.WeakKeyDictionary[Any, EqualTensors] = weakref.WeakKeyDictionary()


class _ImposedState(HookState):
    _is_imposed = True

    def __init__(self, codec: str, group: Any, device: torch.device, made_at: float) -> None:
        self._device = device
        super().__init__(codec, process_group=group, timeout=timeout_of(group))
        self._made_at = made_at


class DefaultHook:
    """It starts with the first bucket, since that is collective, and a single rank may run a forward pass."""

    def __init__(self, group: Any, option: Option) -> None:
        self._group, self._option, self._made_at = group, option, time.perf_counter()
        self._state: HookState | None = None
        self._passes, self._sent, self._is_new = 0, np.zeros(2), True

    def __call__(self, bucket: Any) -> Any:
        if self._state is None:
            if self._option.variable == CODEC and not spans_hosts(self._group, bucket.buffer().device):
                self._say("stays as it is, since all ranks are on one host")
                return bucket_future(start_as_ddp(bucket.buffer(), self._group))
            self._state = self._make_state(bucket.buffer().device)
        if self._passes < _COUNTED[-1] and bucket.index() == 0:
            self._count_bytes(self._state)
        future = self._state._start(bucket)
        if self._is_new and not self._state._compressor.auto:  # The first bucket has shown that it can.
            self._say("compresses its gradients")
        self._is_new = False
        return future

    def _make_state(self, device: torch.device) -> HookState:
        variable, codec = self._option
        state = _ImposedState(codec, self._group, device, self._made_at)
        if auto := state._compressor.auto:
            auto.who = f"DistributedDataParallel under {variable}"
        if variable == CODEC and isinstance(state._carrier, CommunicatorCarrier):
            state._carrier.dense_group = self._group
        return state

    def _count_bytes(self, state: HookState) -> None:
        """Only pycoll's own process groups count what the script sends."""
        self._passes = 0 if state._compressor.is_idle else self._passes + 1
        if self._passes not in _COUNTED or not isinstance(self._group, ProcessGroup) or not state.communicator:
            return
        before, counters = self._sent, (state._carrier, self._group.communicator)
        self._sent = np.array([each.stats()["wire_bytes"] for each in counters])
        gradients, others = self._sent - before
        if self._passes == _COUNTED[-1] and others > gradients > 0:
            self._option.say_of_dense_bytes(
                self._group.rank(),
                f"{others / (others + gradients):.0%} of a step's bytes are not DDP's gradients, and travel "
                "uncompressed; pass broadcast_buffers=False if they are buffers, or call collectives less often",
            )

    def _say(self, result: str) -> None:
        if self._group.rank() == 0:
            self._option.say(f"DistributedDataParallel {result}")


def bucket_mib(group: Any, codec: str, trained: Sequence[torch.Tensor], *, may_measure: bool) -> int | None:
    """None leaves DDP's own buckets, with which a model that gets no codec has its usual bits. Collective."""
    if not all(parameter.is_cpu for parameter in trained):
        return None  # A GPU's backward pass is too quick for the Python of many buckets.
    if codec != "auto" or not may_measure:
        return _SMALL_MIB
    if not spans_hosts(group, cpu := torch.device("cpu")):
        return None
    link = GroupLink(group, (), cpu)
    if (latency := latency_of(cast("Communicator", link))) > _FAR:
        return _LARGE_MIB
    if sum(parameter.nbytes for parameter in trained) <= _SMALL_MIB << 20:
        return None
    sample = torch.from_numpy(np.random.default_rng(link.rank).standard_normal(_SAMPLE, np.float32))
    for _ in range(8):  # Noise only ever adds time.
        begin = time.perf_counter()
        link.allreduce(sample, "avg")
        seconds = link.allreduce(np.array([time.perf_counter() - begin]), "avg")[0] - latency
        if not _FAST < seconds < _SURELY_SLOW:
            break
    return None if seconds <= _FAST else _SMALL_MIB


def broadcast_state(group: Any, tensors: Sequence[torch.Tensor], send: Send) -> None:
    """Has the result of send(tensors), which are a model's weights or buffers. Collective."""
    device = tensors[0].device
    is_captured = device.type == "cuda" and torch.cuda.is_current_stream_capturing()
    if device.type not in ("cpu", "cuda") or is_captured or not spans_hosts(group, device):
        send(list(tensors))
    else:
        _equal_tensors.setdefault(group, EqualTensors()).broadcast(GroupLink(group, (), device), tensors, send)
