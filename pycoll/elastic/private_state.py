"""Detects state that is private to one rank, such as the position in its own file. No other rank may load it."""

import hashlib
from collections.abc import Iterable, Mapping
from typing import Any

import torch

from .. import _core
from ..optim.data_parallel import DataParallelOptimizer
from ..optim.wrapper import OptimizerWrapper
from .state_tree import parameters_of, take_apart


def may_be_private(stateful: Any) -> bool:
    """Whether an object's state may be valid on only one rank.

    The result is False for pycoll's objects, which redistribute their state, and for optimizers and gradient scalers,
    whose state is valid on any rank.
    """
    is_ours = type(stateful).__module__.startswith("pycoll.")
    return not is_ours and not isinstance(stateful, (torch.optim.Optimizer, torch.amp.GradScaler))


def has_local_steps(objects: Iterable[Any]) -> bool:
    """Whether one of the objects is an optimizer that takes local steps, so that the model's replicas may differ."""
    return any(isinstance(each, OptimizerWrapper) and not isinstance(each, DataParallelOptimizer) for each in objects)


def digests_of(objects: Mapping[str, Any]) -> dict[str, bytes]:
    """Returns, by name, a hash of the state of each object for which may_be_private() is true.

    Ranks compare the hashes to find objects whose state is specific to a rank. The hash of a module omits its buffers,
    which may differ as under DistributedDataParallel, and the parameters whose gradients an optimizer averages. Modules
    get no hash if an optimizer takes local steps.
    """
    averaging = [each for each in objects.values() if isinstance(each, DataParallelOptimizer)]
    averaged = {id(parameter) for optimizer in averaging for parameter in parameters_of(optimizer)}
    digests = {}
    for name, stateful in objects.items():
        if may_be_private(stateful) and not isinstance(stateful, torch.nn.Module):
            digests[name] = digest(stateful.state_dict())
        elif may_be_private(stateful) and not has_local_steps(objects.values()):
            digests[name] = digest([each for each in stateful.parameters() if id(each) not in averaged])
    return digests


def digest(state: Any) -> bytes:
    """Returns a hash of a state's values. Hashing its pickle would not work: that depends on object identity."""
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
