"""Measures a process group of any backend, such as NCCL, by that group's own collectives."""

from __future__ import annotations

import hashlib
import time
import weakref
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from ...codec import Codec
from ...errors import Timeout
from ...runtime.bootstrap import group as bootstrap
from ...training.gradients.compression import Compression
from ...training.gradients.layout import FlatLayout
from ...training.gradients.reducer import Reducer
from ..group import without_variable
from .group_mean import GroupMean

_OPS = {"avg": dist.ReduceOp.SUM, "max": dist.ReduceOp.MAX}
_spans_hosts: weakref.WeakKeyDictionary[Any, bool] = weakref.WeakKeyDictionary()


class GroupLink:
    """Has as much of a Communicator as AutoCodec.measure() uses. hosts: of each rank, for codecs."""

    def __init__(self, group: Any, hosts: Sequence[str], device: torch.device) -> None:
        self._group, self._node_of, self._device = group, hosts, device
        self.rank, self.size = group.rank(), group.size()
        self.transport = "shm" if len(set(hosts)) == 1 else "torch"
        self._means: dict[Any, GroupMean] = {}  # by their feedback

    def allreduce(self, x: Any, op: str, *, codec: Codec | None = None, feedback: Any = None) -> Any:
        """Takes the mean or the largest of NumPy's numbers, or averages a tensor in place as the hook would."""
        if isinstance(x, np.ndarray):
            numbers = torch.from_numpy(x).to(self._device)
            dist.all_reduce(numbers, _OPS[op], self._group)
            return numbers.cpu().numpy() / self.size if op == "avg" else numbers.cpu().numpy()
        if codec is None:
            dist.all_reduce(x.mul_(1 / self.size), group=self._group)
            return x
        if feedback not in self._means:  # A first call takes longer.
            reducer = Reducer(Compression(codec))
            view = reducer.store.view(FlatLayout.without_gaps([x]))
            self._means[feedback] = GroupMean(reducer, view, self._group, self._node_of)
        begin = time.thread_time()
        self._means[feedback].average([x], 0)
        if feedback is not None:
            feedback.note(feedback.report | {"encode_seconds": time.thread_time() - begin})
        return x

    def _await_devices(self) -> None:
        if self._device.type == "cuda":
            torch.cuda.current_stream(self._device).synchronize()


def spans_hosts(group: Any, device: torch.device) -> bool:
    """The first call for a group is collective."""
    if group not in _spans_hosts and group.size() > 1:
        _await_option(group)
        host = int.from_bytes(hashlib.sha256(bootstrap.node_key().encode()).digest()[:7], "big")
        _spans_hosts[group] = bool(GroupLink(group, (), device).allreduce(np.array([host, -host]), "max").sum())
    return _spans_hosts.get(group, False)


def is_known_on_one_host(group: Any) -> bool:
    """What an earlier spans_hosts() has found. It does not communicate."""
    return _spans_hosts.get(group) is False


def is_capturing(device: torch.device) -> bool:
    """While a CUDA graph is captured, the host cannot read a collective's result."""
    return device.type == "cuda" and torch.cuda.is_current_stream_capturing()


def on_any_rank(facts: Sequence[bool], groups: Iterable[Any], device: torch.device) -> list[bool]:
    """Which facts hold on some rank of a mesh, whose dimensions have these groups. Collective."""
    found = np.array(facts, np.int64)
    for group in groups:
        found = GroupLink(group, (), device).allreduce(found, "max")
    return list(map(bool, found))


def _await_option(group: Any) -> None:
    """A rank without the option would answer the next collective with another one, on which Gloo aborts."""
    if group not in c10d._world.pg_map:  # Only a group that torch has registered has a store.
        return
    store = dist.PrefixStore("pycoll.option", c10d._get_process_group_store(group))
    rank, seconds = group.rank(), timeout_of(group)
    limit = timedelta(seconds=min(seconds, 1e8))
    try:
        if rank == 0:
            store.wait([str(peer) for peer in range(1, group.size())], limit)
        store.set(str(rank), "")
        store.wait(["0"], limit)
    except RuntimeError:
        error = Timeout(f"init: rank {dist.get_rank()} has not met all ranks of its model within {seconds:g} s")
        raise without_variable(error, "PYCOLL_CODEC") from None


def timeout_of(group: Any) -> float:
    """The script relies on it, for example while one rank evaluates and the others wait in a backward pass."""
    for kind in "cpu", "cuda":
        with suppress(AttributeError, RuntimeError):
            return float(group._get_backend(torch.device(kind)).options._timeout.total_seconds())
    return float(dist.default_pg_timeout.total_seconds())
