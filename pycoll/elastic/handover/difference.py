"""Updates a joining rank's training state, by sending only the 1 MiB pieces whose checksums differ."""

import math
from collections.abc import Mapping, Sequence

import numpy as np
import torch

from ... import _core
from ...comm import Communicator
from ...errors import TransportError
from .pieces import Pieces, count_of
from .state_source import Image, Shapes


def complete(comm: Communicator, image: Image, members: Sequence[int]) -> tuple[Image | None, int]:
    """Sends joining ranks the 1 MiB pieces in which their training state differs from the members'. Collective.

    Returns the Image that this rank has to load and the number of bytes received; None and 0 on members.

    image: this rank's current state. All members share the sending of `image.common`; the first member alone sends
        `image.others`.
    members: the ranks that have the up-to-date state.
    """
    is_new = comm.rank not in members
    trees, common, others = comm.broadcast_object(image.outline() if comm.rank == members[0] else None, root=members[0])
    if is_new:
        image = Image(trees, _match_shapes(image.common, common), _match_shapes(image.others, others))
    received = _send_differences(comm, image.common, common, members, is_new)
    received += _send_differences(comm, image.others, others, members[:1], is_new)
    return image if is_new else None, received


def share_residuals(comm: Communicator, residuals: Sequence[torch.Tensor], members: Sequence[int]) -> None:
    """Sets the joining ranks' error-feedback residuals to the mean over the ranks in `members`. Collective.

    The mean residual over all ranks is the part of the gradients that is yet to be applied, and it stays unchanged.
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
    """Sends joining ranks the 1 MiB pieces of `tensors` whose checksums differ from the sender's. Collective.

    Returns the number of bytes that this rank has received.

    owners: the ranks that send. Pieces are assigned to them round-robin.
    is_new: whether this rank is joining.
    """
    count = count_of(sum(math.prod(shape) * dtype.itemsize for shape, dtype in shapes.values()))
    takes_part = is_new or comm.rank in owners
    pieces = Pieces(_on_host(tensors[name]) for name in shapes) if takes_part else None
    owner_of = [owners[number % len(owners)] for number in range(count)]
    checksums = np.zeros(count + 1, np.int64)  # The last entry says whether this rank is new.
    checksums[count] = is_new
    for number, owner in enumerate(owner_of):
        if pieces and (is_new or owner == comm.rank):
            checksums[number] = _as_int64(pieces.checksum(number))
    table = comm.allgather(checksums).reshape(comm.size, count + 1)
    newcomers, sending, received = np.flatnonzero(table[:, count]).tolist(), [], 0
    for number, owner in enumerate(owner_of):
        for rank in newcomers:
            if not pieces or table[rank, number] == table[owner, number]:
                continue
            if comm.rank == owner:
                sending.append(comm.send(pieces.read(number), rank, wait=False))
            elif comm.rank == rank:
                content = np.empty(pieces.bytes_at(number), np.uint8)
                comm.recv(content, owner)
                if _as_int64(_core.checksum(content)) != table[owner, number]:
                    raise TransportError(f"Handover: piece {number} of the state arrived corrupted at rank {comm.rank}")
                pieces.write(number, content)
                received += content.nbytes
    for work in sending:
        work.wait()
    return received


def _as_int64(checksum: int) -> int:
    return checksum - (1 << 64) if checksum >> 63 else checksum


def _match_shapes(tensors: Mapping[str, torch.Tensor], shapes: Shapes) -> dict[str, torch.Tensor]:
    """Returns host tensors with `shapes`: the tensor of the same name where its shape and dtype match, else zeros."""
    fitted = {}
    for name, (shape, dtype) in shapes.items():
        tensor = tensors.get(name)
        if tensor is None or tuple(tensor.shape) != shape or tensor.dtype != dtype:
            tensor = torch.zeros(shape, dtype=dtype)
        fitted[name] = _on_host(tensor)
    return fitted


def _on_host(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().cpu().resolve_conj().resolve_neg().contiguous()
