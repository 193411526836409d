"""The objects whose state a Snapshot saves and a Handover transfers."""

from collections.abc import Mapping
from typing import Any

import torch

from ..base.device_arrays import lacks_storage
from ..errors import InvalidArgument
from ..optim import DistributedOptimizer, ShardedOptimizer
from ..optim.distributed import has_own_state
from ..optim.local.shards import is_dtensor
from ..runtime.membership.follower import follower_of
from .ownership import Tensors
from .state_tree import is_plain, take_apart


class TrainingState(dict[str, Any]):
    """Objects with state_dict() and load_state_dict(), by name. Arguments that are None are left out."""

    def __init__(self, model: Any, optimizer: Any, data: Any, others: Mapping[str, Any]) -> None:
        given = {"model": model, "optimizer": optimizer, "data": data, **others}
        super().__init__((name, stateful) for name, stateful in given.items() if stateful is not None)
        self.model, self.optimizer = model, optimizer
        self.others = {name: stateful for name, stateful in others.items() if stateful is not None}

    def check(self, caller: str) -> None:
        """Raises InvalidArgument for an invalid name or object. caller: the API name for the error message."""
        for name, stateful in self.items():
            _check(caller, name, stateful)

    def split(self, states: Mapping[str, Any], size: int) -> tuple[dict[str, bytes], Tensors, Tensors]:
        """Splits the objects' state dicts, `states`, and returns (trees, common, others).

        trees: each state dict, pickled without its tensors.
        common: the tensors that are known to be the same on all `size` ranks, under names like "model.0.weight".
        others: the remaining tensors, named in the same way.
        """
        addresses, state_is_replicated = self._find_replicated_state(size)
        trees: dict[str, bytes] = {}
        common: Tensors = {}
        others: Tensors = {}
        for name, state in states.items():
            trees[name], tensors = take_apart(state)
            for key, tensor in tensors.items():
                if reason := lacks_storage(tensor):
                    raise InvalidArgument(f"state_dict: '{key}' of {name} is {reason}")
                equal = name == "model" and tensor.data_ptr() in addresses
                equal |= name == "optimizer" and state_is_replicated and key.startswith("state.")
                (common if equal else others)[f"{name}.{key}"] = tensor
        return trees, common, others

    def _find_replicated_state(self, size: int) -> tuple[set[int], bool]:
        """Returns the data_ptr() of each parameter that the optimizer keeps identical on `size` ranks, and a flag.

        The flag says whether the optimizer's own state is identical on those ranks too.
        """
        optimizer, has_model = self.optimizer, isinstance(self.model, torch.nn.Module)
        if not (has_model and isinstance(optimizer, (DistributedOptimizer, ShardedOptimizer))):
            return set(), False
        # Ranks with their own learning rates drift apart, and an optimizer of some ranks knows nothing of the others.
        if optimizer.own_options or follower_of(optimizer).comm().size != size:
            return set(), False
        addresses = {p.data_ptr() for group in optimizer.param_groups for p in group["params"] if p.numel()}
        return addresses, isinstance(optimizer, DistributedOptimizer) and not has_own_state(optimizer)


def _check(caller: str, name: str, stateful: Any) -> None:
    if not name.isidentifier() or name in ("random", "trees") or name.startswith("rank"):
        raise InvalidArgument(f"{caller}: '{name}' is reserved, wanted another name for what is saved")
    if not all(callable(getattr(stateful, method, None)) for method in ("state_dict", "load_state_dict")):
        kind = type(stateful).__name__
        wanted = "something with state_dict and load_state_dict"
        if isinstance(stateful, (torch.utils.data.DataLoader, torch.utils.data.Sampler)):
            wanted += ": a pycoll.data.Batches, which a DataLoader takes as its batch_sampler"
        raise InvalidArgument(f"{caller}: {name} is of type {kind}, wanted {wanted}")
    for key, parameter in stateful.named_parameters() if isinstance(stateful, torch.nn.Module) else ():
        subject = f"{caller}: parameter '{key}' of {name}"
        if parameter.is_meta:
            raise InvalidArgument(f"{subject} is on the meta device, wanted one with values")
        if caller == "Handover" and is_dtensor(parameter):
            raise InvalidArgument(
                f"{subject} is a DTensor (fully_shard?), wanted a plain tensor: its mesh cannot change its ranks"
            )
        if caller == "Handover" and is_plain(parameter) and (why := lacks_storage(parameter)):
            raise InvalidArgument(f"{subject} is {why}")
