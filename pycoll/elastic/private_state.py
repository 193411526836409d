"""State that is one rank's own, such as the position in its own file. No other rank may get it."""

import hashlib
from collections.abc import Iterable, Mapping
from typing import Any

import torch

from .. import _core
from ..optim.data_parallel import DataParallelOptimizer
from ..optim.wrapper import OptimizerWrapper
from .state_tree import parameters_of, take_apart


def may_be_private(thing: Any) -> bool:
    """False for pycoll's objects, which divide their state anew, and for those whose state serves any rank."""
    is_ours = type(thing).__module__.startswith("pycoll.")
    return not is_ours and not isinstance(thing, (torch.optim.Optimizer, torch.amp.GradScaler))


def has_local_steps(things: Iterable[Any]) -> bool:
    """Whether an optimizer lets the ranks' models drift apart, so that they differ and still are replicas."""
    return any(isinstance(each, OptimizerWrapper) and not isinstance(each, DataParallelOptimizer) for each in things)


def digests_of(things: Mapping[str, Any]) -> dict[str, bytes]:
    """For each thing that may be private, a hash that is the same on all ranks unless it is.

    A module's buffers do not count, as under DistributedDataParallel. Nor do parameters that are averaged.
    """
    averaging = [each for each in things.values() if isinstance(each, DataParallelOptimizer)]
    averaged = {id(parameter) for optimizer in averaging for parameter in parameters_of(optimizer)}
    digests = {}
    for what, thing in things.items():
        if may_be_private(thing) and not isinstance(thing, torch.nn.Module):
            digests[what] = digest(thing.state_dict())
        elif may_be_private(thing) and not has_local_steps(things.values()):
            digests[what] = digest([each for each in thing.parameters() if id(each) not in averaged])
    return digests


def digest(state: Any) -> bytes:
    """A hash of a state's values. Its pickle would not do: that depends on which equal objects are one."""
    parts: Iterable[bytes]
    if isinstance(state, (int, float, str, bytes)):
        parts = [repr(state).encode()]
    elif isinstance(state, (Mapping, set, frozenset)):
        parts = sorted(map(digest, state.items() if isinstance(state, Mapping) else state))
    elif isinstance(state, (list, tuple)):
        parts = map(digest, state)
    else:
        pickled, tensors = take_apart(state)
        parts = [pickled, *map(_checksum, tensors.values())]
    return hashlib.sha256(b"".join(parts)).digest()


def _checksum(tensor: torch.Tensor) -> bytes:
    values = tensor.detach().cpu().resolve_conj().resolve_neg().contiguous()
    return f"{values.shape} {_core.checksum(values.reshape(-1).view(torch.uint8).numpy())}".encode()
