"""The communicators over FSDP2's process groups, and the state of codec="auto" for each mesh."""

from dataclasses import replace
from typing import Any

import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from ...comm import Communicator
from ...training.gradients.auto.auto_codec import AutoCodec
from ...training.gradients.compression import Compression
from ..group import make_group, replaced_in
from .auto import AutoReductions
from .collectives import Link


class Connections:
    """The communicators for an FSDP2 model's process groups. Each is created, collectively, at its first use.

    Under PYCOLL_CODEC, all models on the same meshes share one Connections object.
    """

    def __init__(self, timeout: float, *, is_implicit: bool) -> None:
        self._timeout, self._is_implicit = timeout, is_implicit
        self.links: dict[Any, Link] = {}  # by process group
        self._duplicate_comms: dict[Link, Communicator] = {}
        # By their key in a state dict, and their mesh.
        self._auto_reductions: dict[tuple[str, Link, Link | None], AutoReductions] = {}

    def link(self, group: Any) -> Link | None:
        """Returns the Link over a process group's ranks, or None if `group` is None or has one rank.

        The first call for a group is collective.
        """
        if group is None or group.size() == 1:
            return None
        if group not in self.links:
            store = dist.PrefixStore("pycoll.fsdp", c10d._get_process_group_store(group))
            members = dist.get_process_group_ranks(group)
            replaces = replaced_in(group) if self._is_implicit else ""
            made = make_group(store, group.rank(), group.size(), self._timeout, "fsdp", members, replaces=replaces)
            self.links[group] = Link(made.communicator)
        return self.links[group]

    def duplicate(self, replicas: Link) -> Communicator:
        """Returns a second communicator between the replicas, for the uncompressed gradients."""
        if replicas not in self._duplicate_comms:
            self._duplicate_comms[replicas] = replicas.comm.dup()
        return self._duplicate_comms[replicas]

    def for_mesh(
        self, key: str, compression: Compression | None, link: Link | None, across: Link | None
    ) -> tuple[AutoReductions | None, Compression | None]:
        """Returns the AutoReductions (None unless codec="auto") and the Compression for the reductions over `link`.

        With codec="auto", each mesh gets its own copy of the codec, and so makes its own choice. Both results are None
        if `link` is None.

        key: the choice's key in a state dict: "auto" for reduce-scatters, "replica_auto" for HSDP's all-reduces.
        across: the Link along the mesh's other dimension, if any.
        """
        if not (compression and link and isinstance(compression.codec, AutoCodec)):
            return None, compression if link else None
        if (key, link, across) not in self._auto_reductions:
            own, other = replace(compression, codec=compression.codec.fresh()), across.comm if across else None
            self._auto_reductions[key, link, across] = AutoReductions(own, link.comm, other, scatters=key == "auto")
        auto = self._auto_reductions[key, link, across]
        return auto, auto.compression

    def auto_codecs(self) -> list[tuple[str, AutoCodec]]:
        """Returns (key in a state dict, AutoCodec) for each mesh's codec="auto"."""
        codecs = [(key, each.compression.codec) for (key, *_), each in self._auto_reductions.items()]
        return [(key, codec) for key, codec in codecs if isinstance(codec, AutoCodec)]

    def communicators(self) -> list[Communicator]:
        return [*self._duplicate_comms.values(), *(link.comm for link in self.links.values())]
