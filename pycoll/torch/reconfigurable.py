"""The process group of init_process_group(enable_reconfigure=True), from torch 2.14 on.

The program sets the group's members by calling reconfigure(), and calls it again after a failure.
"""

import uuid
from typing import Any

import torch.distributed as dist

from ..comm import Communicator
from ..comm.internal import abort, has_pending
from ..errors import InvalidArgument
from ..runtime.bootstrap.group import make_group
from ..runtime.bootstrap.rendezvous import AloneRendezvous
from ..runtime.bootstrap.store_rendezvous import rendezvous_for
from ..runtime.environment.settings import Settings
from ..runtime.torch_internals.dynamo import not_compiled, on_methods
from .group import ProcessGroup
from .work import Done, Work, seconds_of


@on_methods(not_compiled)
class ReconfigurableGroup(ProcessGroup):
    """A group that is created without a rendezvous, and accepts no operation before the first reconfigure().

    rank, size: what rank() and size() return until then.
    """

    supports_reconfigure = True

    def __init__(self, store: Any, rank: int, size: int, timeout: float, name: str) -> None:
        alone = Communicator(make_group(AloneRendezvous(), Settings.from_environment(timeout)))
        abort(alone, "has a process group without members: call reconfigure first")
        super().__init__(store, "", alone, name)
        self._rendezvous_store, self._rank_and_size = store, (rank, size)
        self._handle = f"pycoll:{rank:08d}:{uuid.uuid4().hex}"  # Sorted handles are in rank order.
        self._used_uuids: set[int] = set()

    def rank(self) -> int:
        return self._rank_and_size[0]

    def size(self) -> int:
        return self._rank_and_size[1]

    getRank, getSize = rank, size  # C++ calls these names.

    def get_reconfigure_handle(self) -> str:
        """Returns the string that identifies this process in reconfigure()."""
        return self._handle

    def reconfigure(self, opts: Any) -> Work:
        """Makes the processes in opts.handles the group's members. Collective over them, and works after any failure.

        Pending operations raise PeerFailed. Raises InvalidArgument if opts.uuid was used before, or if the handles
        repeat or lack this process's. Raises Timeout if some processes do not join. After either error, the group is
        unchanged.
        """
        handles = opts.handles if isinstance(opts.handles, list) else sorted(opts.handles)
        caller = f"reconfigure: rank {self.rank()}"
        if opts.uuid in self._used_uuids:
            raise InvalidArgument(f"{caller} got uuid {opts.uuid}, which is already used; wanted a new one each time")
        if self._handle not in handles or len(set(handles)) < len(handles):
            raise InvalidArgument(f"{caller} got handles {handles}, wanted each once, and its own, {self._handle}")
        self._used_uuids.add(opts.uuid)
        # Only processes that were given the same handles meet.
        name = f"reconfigure/{opts.uuid}/{uuid.uuid5(uuid.NAMESPACE_OID, ' '.join(handles))}"
        store, timeout = dist.PrefixStore(name, self._rendezvous_store), self._comm.timeout
        place = handles.index(self._handle), len(handles)
        rendezvous = rendezvous_for(store)(store, *place, seconds_of(opts.timeout) or timeout)
        comm = Communicator(make_group(rendezvous, Settings.from_environment(timeout)))
        if has_pending(self._comm):
            abort(self._comm, "has reconfigured its process group")
        self._comm.close()
        self._rank_and_size = place
        self._adopt(store, rendezvous.session, comm)
        return Done([])
