"""What a program may cost on devices: bytes over PCIe, memory, and contexts."""

import math
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
from cuda_stand_in import runtime

import pycoll

from .draw import LONG, Array, Call, Program, dtype_of
from .perform import Record
from .places import Device

MIB = 1 << 20
SHORT_SEND = 256 << 10  # A message of up to so many bytes goes through the host even to a neighbour.


class Costs:
    """Counts from its creation on. machines: of each rank of the job. round_trip: in seconds."""

    def __init__(self, place: Device, machines: Sequence[int], round_trip: float) -> None:
        self._place, self._machines, self._round_trip = place, machines, round_trip
        self._to_host, self._memory = self._copied(), runtime.memory_bytes()
        runtime.memory_bytes(peak=True)

    def _copied(self) -> int:
        return runtime.bus_bytes()[1] - self._place.bytes_read

    def excesses(
        self, program: Program, record: Record, groups: dict[str, pycoll.Communicator], *, has_peers: bool
    ) -> tuple[list[str], bool]:
        """What exceeds its bound, and whether the bytes over PCIe had one. Collective over the group "world"."""
        world, call = groups["world"], program.calls[0]
        copied, grown = self._copied() - self._to_host, np.subtract(runtime.memory_bytes(peak=True), self._memory)
        arrays = sum(sum(each.memories) * dtype_of(each.dtype).itemsize for each in program.calls)
        is_plain = not ({"codec", "algo", "factor"} & call.arguments.keys() or call.on_host or call.symmetric)
        is_plain &= len(program.calls) == 1 and not any(what == "error" for *_, what in record)
        is_plain &= program.library == "cupy"  # The mock's torch copies tensors to the host even to make views of them.
        least = self._least_bytes(call, groups[call.group]) if is_plain and has_peers else None
        every = world.allgather_object((copied, least, arrays))
        found = list(self._stray_contexts())
        # The program's own arrays count too, and a gathered array is as long as all inputs.
        most = min(64 * MIB, 4 * MIB + 8 * sum(each[2] for each in every))
        if not any(each.symmetric for each in program.calls) and (grown > most).any():
            found.append(f"device and pinned memory grew by {grown} bytes, wanted at most {most}")
        is_bounded = all(each[1] is not None for each in every)
        if is_bounded:
            total, bound = sum(each[0] for each in every), program.steps * sum(1.1 * each[1] + 4096 for each in every)
            if total > bound:
                found.append(f"all ranks copied {total} bytes to their hosts, wanted at most {bound:.0f}")
        return found, is_bounded

    def _stray_contexts(self) -> Iterator[str]:
        for device in range(self._place.devices):
            if runtime.has_context(device) and device not in self._place.chosen:
                yield f"there is a context on device {device}"

    def _least_bytes(self, call: Call, comm: pycoll.Communicator) -> float | None:
        """This rank's share of what has to leave the machines; None for a sum that the hosts make by themselves."""
        arguments, machines = call.arguments, [self._machines[comm.world_rank(rank)] for rank in range(comm.size)]
        here, others, itemsize = machines[comm.rank], len(set(machines)) - 1, dtype_of(call.dtype).itemsize
        given = _count(arguments.get("x")) * itemsize
        match call.method:
            case "allreduce" | "reduce" | "reduce_scatter":
                if others and (given < LONG // 2 or self._round_trip > 1e-3):
                    return None
                return others * given / comm.size * (2 if call.method == "allreduce" else 1)
            case "broadcast":
                return others * given / comm.size
            case "allgather":
                return others * given
            case "gather":
                return given * (here != machines[arguments["root"]])
            case "scatter" | "alltoall":
                counts = arguments.get("counts") or arguments.get("send_counts")
                sizes = [count * itemsize for count in counts] if counts else [given / comm.size] * comm.size
                return sum(size for size, there in zip(sizes, machines, strict=True) if given and there != here)
            case "sendrecv" | "messages":
                # A message that comes before its receive is buffered in host memory.
                is_near = machines[arguments["to"]] == here and given > SHORT_SEND and comm.size > 1
                return None if call.method == "messages" and is_near else given * (not is_near)
        return 0


def _count(x: Any) -> int:
    arrays = [x] if isinstance(x, Array) else x or []
    return sum(math.prod(each.shape) for each in arrays)
