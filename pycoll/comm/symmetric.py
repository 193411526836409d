"""Symmetric memory: shared memory with an equal part for each rank of a node, which all of these ranks can access."""

import os
import weakref
from functools import partial
from typing import Any

from .. import _core
from ..runtime.bootstrap.rendezvous import allgather_bytes
from ..runtime.bootstrap.segment import SharedSegment
from .device_memory import DeviceMemory
from .peer_access import PeerAccess

_PAGE_SIZE = os.sysconf("SC_PAGESIZE")  # 64 KiB on some Arm machines


class SymmetricHeap:
    """Allocates and frees the symmetric arrays of one communicator.

    Each allocation is a separate shared-memory segment. It has a page-aligned part for each rank of the node, and a
    last page of flags in which each rank marks that it has dropped its array. Once all ranks have set their flag, the
    next allocation unmaps the segment. Until then, peers can still use their own arrays in collectives.
    """

    def __init__(self, comm: Any) -> None:
        self._comm: Any = weakref.proxy(comm)
        self._peer_access = PeerAccess(self._comm)
        self._next_region_id = 1
        self._marks: dict[int, tuple[Any, int]] = {}  # segment, and where its marks begin
        self._device_regions: dict[int, tuple[Any, Any]] = {}  # segment of marks, and memory

    def allocate(self, nbytes: int) -> Any:
        """Allocates this rank's `nbytes` of zeroed symmetric memory, as a writable buffer.

        It is collective, and the ranks must have agreed on `nbytes`.
        """
        comm = self._comm
        self._free_dropped_regions()
        region, self._next_region_id = self._next_region_id, self._next_region_id + 1
        stride = _page_count(nbytes) * _PAGE_SIZE
        marks = stride * comm.node_size
        segment = self._share(marks + _page_count(comm.node_size) * _PAGE_SIZE)
        comm._add_region(region, segment, stride)
        self._marks[region] = (segment, marks)
        return _core.Part(segment, stride * comm.node_rank, nbytes, marks + comm.node_rank)

    def allocate_on_device(self, nbytes: int, device: int) -> DeviceMemory:
        """Allocates symmetric memory on this rank's CUDA device. Collective.

        Where ranks cannot access each other's devices, the result is ordinary device memory.
        """
        comm = self._comm
        self._free_dropped_regions()
        region, self._next_region_id = self._next_region_id, self._next_region_id + 1
        memory, reached = self._peer_access.allocate(nbytes, device)
        if not reached:
            return DeviceMemory(memory, nbytes, None)
        comm._add_peer_memory(region, memory)
        segment = self._share(_page_count(2 * comm.node_size) * _PAGE_SIZE)  # each rank's marks: dropped, and closed
        self._device_regions[region] = (segment, memory)
        return DeviceMemory(memory, nbytes, _core.Part(segment, 0, 1, comm.node_rank))

    def _share(self, nbytes: int) -> Any:
        comm, roster = self._comm, self._comm._roster
        allgather, leader = partial(allgather_bytes, comm), roster.neighbours(comm.rank)[0]
        shared = SharedSegment("empty", allgather, comm.rank, leader, nbytes, roster.shares_memory())
        shared.offer()
        return shared.open()

    def _free_dropped_regions(self) -> None:
        size = self._comm.node_size
        for region, (segment, marks) in list(self._marks.items()):
            if segment.all_marked(marks, size):
                self._comm._release_region(region)
                del self._marks[region]
        for region, (segment, memory) in list(self._device_regions.items()):
            if segment.all_marked(0, size):
                self._close(region, segment, memory)
        for entry in [entry for entry in _closed_device_memory if entry[0].all_marked(0, 2 * entry[2])]:
            entry[1].release()
            _closed_device_memory.remove(entry)

    def _close(self, region: int, segment: Any, memory: Any) -> None:
        """Closes a region of GPU memory, and sets this rank's "closed" flag in the region's shared-memory segment.

        The memory is freed later, once all peers have closed it too.
        """
        size = self._comm.node_size
        self._comm._release_region(region)
        memory.close()
        _core.Part(segment, 0, 1, size + self._comm.node_rank)  # Dropping this Part at once sets the mark.
        _closed_device_memory.append((segment, memory, size))
        del self._device_regions[region]

    def detach(self) -> None:
        """Makes the arrays in host memory private to this rank, so that peers that still map them cannot write them."""
        for segment, marks in self._marks.values():
            stride = marks // self._comm.node_size
            segment.detach(stride * self._comm.node_rank, stride)

    def close(self) -> None:
        """Stops sharing this rank's GPU arrays with its peers. Called when the communicator closes."""
        for region, (segment, memory) in list(self._device_regions.items()):
            self._close(region, segment, memory)


#: Device memory of any communicator that this rank has closed but not freed, as (segment of marks, memory, node size).
_closed_device_memory: list[tuple[Any, Any, int]] = []


def _page_count(nbytes: int) -> int:
    return max(-(-nbytes // _PAGE_SIZE), 1)
