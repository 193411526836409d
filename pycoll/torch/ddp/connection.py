"""Connects the ranks of the DDP hook: by a communicator of pycoll's own, or by the process group itself."""

from collections.abc import Callable
from typing import Any, cast

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from ...codec import Int8
from ...comm import Communicator, ContinuingCommunicator
from ...comm.channel import Channel
from ...errors import InvalidArgument, MismatchError
from ...runtime.bootstrap import group as bootstrap
from ...runtime.messages.agreement import agreement
from ...training.gradients.auto.auto_codec import AutoCodec
from ...training.gradients.compression import Compression
from ...training.gradients.overlap import BucketOverlap
from ..backend import RoutedGroup
from ..group import ProcessGroup, make_group, replaced_in
from ..payloads.group_channel import GroupChannel
from .bucket_work import SideStreams

#: Returns the meaning of the argument `codec`, which must be the same on all ranks.
Parse = Callable[[], Compression | None]


def has_gpu_backend(group: Any) -> bool:
    """Returns whether a backend such as NCCL, and not pycoll or Gloo, handles the group's CUDA tensors.

    Gloo does not count, since it copies CUDA tensors to the host, and blocks.
    """
    if isinstance(group, ProcessGroup) and not (isinstance(group, RoutedGroup) and "cuda" in group.others):
        return False
    if not (isinstance(group, ProcessGroup) or torch.device("cuda") in group._device_types):
        return False
    return bool(group._get_backend(torch.device("cuda")).name() != "gloo")


def takes_cpu_tensors(group: Any) -> bool:
    return isinstance(group, ProcessGroup) or torch.device("cpu") in group._device_types


class Connection:
    """The channel between the ranks of a process group, and their compression settings.

    Under PYCOLL_CODEC, the models of a process group on one kind of device share a Connection.
    """

    def __init__(self, group: Any, channel: Communicator | GroupChannel, compression: Compression | None) -> None:
        self.rank, self.size = dist.get_rank(group), dist.get_world_size(group)  # A lost rank does not change them.
        self.channel, self.compression = channel, compression
        self.communicator = None if isinstance(channel, GroupChannel) else channel
        self.overlap, self.side_streams = BucketOverlap(compression), SideStreams()

    def channel_on(self, device: torch.device) -> Channel:
        """Returns a channel for calls other than the buckets' all-reduces. Such calls may be on another stream."""
        return self.channel.on(device) if isinstance(self.channel, GroupChannel) else self.channel

    def stats(self) -> dict[str, Any]:
        """Returns the communicator's statistics, or {} without a communicator."""
        return self.overlap.add_stats(self.communicator.stats()) if self.communicator else {}


def communicator_for(group: Any, name: str, timeout: float, replaces: str) -> Communicator:
    """Returns a new communicator of a process group's ranks. Collective. replaces: as for make_group()."""
    store = dist.PrefixStore(f"pycoll.{name}", c10d._get_process_group_store(group))
    rank, size = dist.get_rank(group), dist.get_world_size(group)
    return make_group(store, rank, size, timeout, name, replaces=replaces).communicator


def connect_by_communicator(
    group: Any,
    parse: Parse,
    timeout: float,
    on_failure: str,
    on_members: Callable[[list[int]], object] | None,
    *,
    is_implicit: bool,
) -> Connection:
    """Connects the group's ranks by a new communicator, and checks that their settings agree. Collective."""
    comm = communicator_for(group, "hook", timeout, replaced_in(group) if is_implicit else "")
    with agreement(comm, "state") as facts:
        compression = parse()
        facts.update(codec=str(compression), on_failure=on_failure)
    if on_failure == "continue":
        comm = cast("Communicator", ContinuingCommunicator(comm, on_members))
    return Connection(group, comm, compression)


def connect_by_group(group: Any, parse: Parse, on_failure: str, device: torch.device) -> Connection:
    """Connects the ranks through the process group itself, whose CUDA backend is not pycoll but, say, NCCL. Collective.

    Raises InvalidArgument for an invalid codec, and MismatchError if the ranks' codecs differ. Settings that
    why_not_by_group() rejects on all ranks raise no error here, since they may be meant for a model on the CPU.
    """
    compression, error = None, ""
    try:
        compression = parse()
    except InvalidArgument as invalid:
        error = str(invalid)
    own = error, why_not_by_group(compression, on_failure), str(compression), bootstrap.node_key()
    errors, refusals, codecs, hosts = zip(*GroupChannel(group, device).allgather_object(own), strict=True)
    if error := next(filter(None, errors + refusals * (len(set(refusals)) > 1)), ""):
        raise InvalidArgument(error)
    for rank, peer_codec in enumerate(codecs):
        if peer_codec != codecs[0]:
            raise MismatchError(f"state: codec is {codecs[0]} on rank 0 and {peer_codec} on rank {rank}")
    widest = None
    if compression and compression.codec.encodes_alone:
        widest = Int8() if isinstance(compression.codec, AutoCodec) else compression.codec.at(0)
    return Connection(group, GroupChannel(group, device, hosts, widest), compression)


def why_not_by_group(compression: Compression | None, on_failure: str) -> str:
    """Returns why the process group itself cannot send the encoded gradients with these settings, or "" if it can."""
    if on_failure == "continue":
        return "state: on_failure is 'continue', but the group's own backend has GPU tensors"
    if compression is None or not (compression.codec.encodes_alone or compression.codec.has_encoded_factors):
        return (
            f"state: codec is {compression and compression.codec!r}, but a process group of another backend "
            'needs a codec that encodes an array by itself, such as "elias:2", or "lowrank:0.5"'
        )
    return ""
