"""Queries about a torch process group of any backend, such as whether it spans hosts. Some are collective."""

import hashlib
import weakref
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from ...errors import Timeout
from ...runtime.bootstrap import group as bootstrap
from ..group import without_variable
from .group_channel import GroupChannel

_spans_hosts: weakref.WeakKeyDictionary[Any, bool] = weakref.WeakKeyDictionary()


def spans_hosts(group: Any, device: torch.device) -> bool:
    """Returns whether the group's ranks are on several hosts. The first call for a group is collective."""
    if group not in _spans_hosts and group.size() > 1:
        _await_codec_on_all_ranks(group)
        host = int.from_bytes(hashlib.sha256(bootstrap.node_key().encode()).digest()[:7], "big")
        _spans_hosts[group] = bool(GroupChannel(group, device).allreduce(np.array([host, -host]), "max").sum())
    return _spans_hosts.get(group, False)


def is_known_on_one_host(group: Any) -> bool:
    """Returns whether an earlier spans_hosts() has found a single host. It does not communicate."""
    return _spans_hosts.get(group) is False


def is_capturing(device: torch.device) -> bool:
    """Returns whether a CUDA graph is being captured, during which the host cannot read a collective's result."""
    return device.type == "cuda" and torch.cuda.is_current_stream_capturing()


def on_any_rank(facts: Sequence[bool], groups: Iterable[Any], device: torch.device) -> list[bool]:
    """Returns the logical OR of each of `facts` over all ranks of a mesh. Collective.

    groups: this rank's process group along each dimension of the mesh.
    """
    found = np.array(facts, np.int64)
    for group in groups:
        found = GroupChannel(group, device).allreduce(found, "max")
    return list(map(bool, found))


def _await_codec_on_all_ranks(group: Any) -> None:
    """Waits until all ranks of the group have confirmed, through the store, that they run with PYCOLL_CODEC.

    A rank without the variable would make a different collective call than this rank's next one, and Gloo aborts on
    such a mismatch. This function raises Timeout instead.
    """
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
    """Returns the process group's timeout in seconds, for pycoll's own communicators to use too.

    Scripts rely on that timeout, for example while one rank evaluates and the other ranks wait in a backward pass.
    """
    for kind in "cpu", "cuda":
        with suppress(AttributeError, RuntimeError):
            return float(group._get_backend(torch.device(kind)).options._timeout.total_seconds())
    return float(dist.default_pg_timeout.total_seconds())
