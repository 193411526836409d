"""What a newcomer's state lacks of the members': pieces are compared by checksum, and those that differ are sent."""

import math
from collections.abc import Mapping, Sequence

import numpy as np
import torch

from ... import _core
from ...comm import Communicator
from ...errors import TransportError
from .pieces import Pieces, count_of
from .state_source import Image, Shapes


def complete(comm: Communicator, mine: Image, members: Sequence[int]) -> tuple[Image | None, int]:
    """Returns what this rank has to load, and how many bytes of it have come now. For members, who have all, these are
    None and 0. Collective.

    members: ranks that have the state. What is common comes from all of them, the rest from the first.
    """
    is_new = comm.rank not in members
    trees, common, others = comm.broadcast_object(mine.outline() if comm.rank == members[0] else None, root=members[0])
    if is_new:
        mine = Image(trees, _fitted(mine.common, common), _fitted(mine.others, others))
    came = _send_differences(comm, mine.common, common, members, is_new)
    came += _send_differences(comm, mine.others, others, members[:1], is_new)
    return mine if is_new else None, came


def share_residuals(comm: Communicator, residuals: Sequence[torch.Tensor], members: Sequence[int]) -> None:
    """Gives newcomers the mean of the members' residuals. Collective.

    The mean over all ranks is what error feedback still owes the model, and so it stays what it was.
    """
    is_new = comm.rank not in members
    for residual in residuals:
        total = (
            torch.zeros(residual.shape, dtype=torch.float32) if is_new else residual.to("cpu", torch.float32, copy=True)
        )
        comm.allreduce(total)
        if is_new:
            residual.copy_(total.div_(len(members)))


def _send_differences(
    comm: Communicator, tensors: Mapping[str, torch.Tensor], shapes: Shapes, owners: Sequence[int], is_new: bool
) -> int:
    """From the owners, each of whom answers for some of the pieces, to newcomers. Returns the bytes that came here."""
    count = count_of(sum(math.prod(shape) * dtype.itemsize for shape, dtype in shapes.values()))
    takes_part = is_new or comm.rank in owners
    pieces = Pieces(_on_host(tensors[name]) for name in shapes) if takes_part else None
    owner_of = [owners[number % len(owners)] for number in range(count)]
    sums = np.zeros(count + 1, np.int64)  # and whether this rank is new
    sums[count] = is_new
    for number, owner in enumerate(owner_of):
        if pieces and (is_new or owner == comm.rank):
            sums[number] = _signed(pieces.checksum(number))
    table = comm.allgather(sums).reshape(comm.size, count + 1)
    newcomers, sending, came = np.flatnonzero(table[:, count]).tolist(), [], 0
    for number, owner in enumerate(owner_of):
        for rank in newcomers:
            if not pieces or table[rank, number] == table[owner, number]:
                continue
            if comm.rank == owner:
                sending.append(comm.send(pieces.read(number), rank, wait=False))
            elif comm.rank == rank:
                content = np.empty(pieces.bytes_at(number), np.uint8)
                comm.recv(content, owner)
                if _signed(_core.checksum(content)) != table[owner, number]:
                    raise TransportError(f"Handover: piece {number} of the state arrived corrupted at rank {comm.rank}")
                pieces.write(number, content)
                came += content.nbytes
    for work in sending:
        work.wait()
    return came


def _signed(checksum: int) -> int:
    return checksum - (1 << 64) if checksum >> 63 else checksum


def _fitted(tensors: Mapping[str, torch.Tensor], shapes: Shapes) -> dict[str, torch.Tensor]:
    """Tensors of these shapes in host memory, with what is there already of these names."""
    fitted = {}
    for name, (shape, dtype) in shapes.items():
        own = tensors.get(name)
        if own is None or tuple(own.shape) != shape or own.dtype != dtype:
            own = torch.zeros(shape, dtype=dtype)
        fitted[name] = _on_host(own)
    return fitted


def _on_host(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().cpu().resolve_conj().resolve_neg().contiguous()
