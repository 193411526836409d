"""The running statistics of layers such as BatchNorm, which follow the shared weights between steps."""

from collections.abc import Sequence
from typing import Any

import torch

from ..training.gradients.host_rounds import schedule_of
from .hosts import Hosts


class Statistics:
    """Switches running statistics between this host's own and rank 0's of the last round. Construction is collective.

    Training only writes them, so they travel while the next steps compute, as a round's last fragment does.

    places: each statistic's module's dict of buffers, and its name there.
    """

    def __init__(self, hosts: Hosts, places: Sequence[tuple[dict[str, Any], str]]) -> None:
        self._comm, self._places, self._sync_every = hosts.comm.dup(), places, hosts.sync_every
        self._own = self._shared = self._sent = self._read()
        self._versions = self._read_versions()
        self._steps, self._is_own = 0, False
        self._work: Any = None

    def use_own(self) -> None:
        """Gives the model this host's statistics. Those that the script has loaded or updated replace both kinds."""
        if self._is_own:
            return
        if self._read_versions() == self._versions:
            self._write(self._own)
        else:
            self._shared = self._sent = self._read()
        self._is_own = True

    def use_shared(self) -> None:
        """Gives the model the statistics that all hosts share."""
        if self._is_own:
            self._own = self._read()
            self._write(self._shared)
            self._versions, self._is_own = self._read_versions(), False

    def end_steps(self, count: int) -> None:
        """Counts so many steps, and communicates as is due. Collective."""
        self.use_own()
        for _ in range(count):
            self._steps += 1
            if self._steps % self._sync_every == 0:
                self._sent = self._read()
                self._work = self._comm.broadcast(self._sent, 0, wait=False)
            if self._work is not None and self._steps % self._sync_every == schedule_of(self._sync_every)[1]:
                self._work.wait()
                self._shared, self._work = self._sent, None

    def close(self) -> None:
        self._comm.close()

    def tensors(self) -> list[torch.Tensor]:
        """Returns the statistics. They are not cached, since a cast replaces them."""
        return [buffers[name] for buffers, name in self._places]

    def _read(self) -> torch.Tensor:
        return torch.cat(self.tensors()).float()

    def _read_versions(self) -> list[tuple[int, int]]:
        return [(id(each), each._version) for each in self.tensors()]

    def _write(self, values: torch.Tensor) -> None:
        tensors = [each.data for each in self.tensors()]
        torch._foreach_copy_(tensors, values.split([len(each) for each in tensors]))
