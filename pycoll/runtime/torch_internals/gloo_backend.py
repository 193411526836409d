"""The object that group._get_backend() returns for a pycoll process group.

It poses as Gloo's backend, since torch and frameworks look for a timeout only in NCCL's and Gloo's classes.
"""

from datetime import timedelta
from typing import Any

import torch.distributed as dist

from .dynamo import not_compiled, on_methods


@on_methods(not_compiled)
class BackendView:
    """A proxy that acts as a pycoll group's backend object, and passes isinstance() checks for ProcessGroupGloo."""

    def __init__(self, group: Any) -> None:
        self._group = group

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return getattr(dist, "ProcessGroupGloo", BackendView)

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_group"), name)

    @property
    def options(self) -> Options:
        return Options(self._group)

    def _set_default_timeout(self, timeout: timedelta | float) -> None:
        self._group.set_timeout(timeout)


class Options:
    """A view of a group's settings, in the form of a backend's options."""

    def __init__(self, group: Any) -> None:
        self._group, comm = group, group.communicator
        self.backend, self.group_name = group.name(), group.group_name
        self.global_ranks_in_group = [] if group is dist.group.WORLD else list(map(comm.world_rank, range(comm.size)))

    def __deepcopy__(self, memo: object) -> Options:
        return self  # torch's split_group() copies the options, but the group cannot be copied.

    @property
    def _timeout(self) -> timedelta:
        return timedelta(seconds=min(self._group.communicator.timeout, timedelta.max.days * 86400))

    @_timeout.setter
    def _timeout(self, timeout: timedelta) -> None:
        self._group.set_timeout(timeout)
