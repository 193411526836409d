"""The communicators over FSDP2's process groups, and the state of codec="auto" for each mesh."""

from dataclasses import replace
from typing import Any

import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from ...comm import Communicator
from ...training.gradients.auto.auto_codec import AutoCodec
from ...training.gradients.compression import Compression
from ..group import make_group
from .auto import AutoReductions
from .collectives import Link


class Connections:
    """Creates each communicator at its first use, which is collective.

    Under PYCOLL_CODEC, all models of a mesh share one.
    """

    def __init__(self, timeout: float, *, replaces_gloo: bool) -> None:
        self._timeout, self._replaces_gloo = timeout, replaces_gloo
        self.links: dict[Any, Link] = {}  # by process group
        self._duplicates: dict[Link, Communicator] = {}
        # By their key in a state dict, and their mesh.
        self._autos: dict[tuple[str, Link, Link | None], AutoReductions] = {}

    def link(self, group: Any) -> Link | None:
        """Connects the ranks of a process group. The result is None unless there are several."""
        if group is None or group.size() == 1:
            return None
        if group not in self.links:
            store = dist.PrefixStore("pycoll.fsdp", c10d._get_process_group_store(group))
            members = dist.get_process_group_ranks(group)
            made = make_group(
                store, group.rank(), group.size(), self._timeout, "fsdp", members, replaces_gloo=self._replaces_gloo
            )
            self.links[group] = Link(made.communicator)
        return self.links[group]

    def duplicate(self, replicas: Link) -> Communicator:
        """Returns a second communicator between the replicas, for the uncompressed gradients."""
        if replicas not in self._duplicates:
            self._duplicates[replicas] = replicas.comm.dup()
        return self._duplicates[replicas]

    def for_mesh(
        self, key: str, compression: Compression | None, link: Link | None, across: Link | None
    ) -> tuple[AutoReductions | None, Compression | None]:
        """Returns the AutoReductions, if any, and the compression for `link`.

        Under "auto", each mesh makes a choice of its own.
        """
        if not (compression and link and isinstance(compression.codec, AutoCodec)):
            return None, compression if link else None
        if (key, link, across) not in self._autos:
            own, other = replace(compression, codec=compression.codec.fresh()), across.comm if across else None
            self._autos[key, link, across] = AutoReductions(own, link.comm, other, scatters=key == "auto")
        auto = self._autos[key, link, across]
        return auto, auto.compression

    def auto_codecs(self) -> list[tuple[str, AutoCodec]]:
        """Returns each "auto" codec with its key in a state dict."""
        codecs = [(key, each.compression.codec) for (key, *_), each in self._autos.items()]
        return [(key, codec) for key, codec in codecs if isinstance(codec, AutoCodec)]

    def communicators(self) -> list[Communicator]:
        return [*self._duplicates.values(), *(link.comm for link in self.links.values())]
