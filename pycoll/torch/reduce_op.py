"""Translates torch's ReduceOps into the names and arguments that pycoll's communicator takes."""

from typing import Any

import torch
from torch.distributed import ReduceOp

from ..errors import InvalidArgument
from ..runtime.torch_internals.modes import unobserved
from .staging import KNOWN

_Type = ReduceOp.RedOpType

NAMES = {
    _Type.SUM: "sum",
    _Type.AVG: "avg",
    _Type.PRODUCT: "prod",
    _Type.MIN: "min",
    _Type.MAX: "max",
    _Type.BAND: "and",
    _Type.BOR: "or",
    _Type.BXOR: "xor",
}
_TORCH_FUNCTIONS = {"sum": torch.add, "prod": torch.mul, "min": torch.minimum, "max": torch.maximum}
_TORCH_FUNCTIONS |= {"and": torch.bitwise_and, "or": torch.bitwise_or, "xor": torch.bitwise_xor}
# The hash is the quickest way to the kind.
_NAMES_BY_HASH = {hash(ReduceOp(kind)): name for kind, name in NAMES.items()}


def name_of(op: Any) -> Any:
    """Returns pycoll's name for a ReduceOp, such as "sum". None if it is unsupported, or has a factor (PREMUL_SUM)."""
    return _NAMES_BY_HASH.get(hash(op))


def operator_of(operation: str, op: Any, dtype: torch.dtype) -> dict[str, Any]:
    """Returns the communicator's keyword arguments for a ReduceOp: `op`, and `factor` for PREMUL_SUM.

    Raises InvalidArgument if the ReduceOp or the dtype is unsupported.
    """
    if dtype not in KNOWN:
        known = ", ".join(map(str, KNOWN))
        raise InvalidArgument(f"{operation}: got {dtype}, which is not reduced, wanted one of {known}")
    if name := name_of(op):
        return {"op": name}
    kind = op.op
    if kind == _Type.PREMUL_SUM:
        factor = op.__getstate__()[1]  # a number, or a tensor of one element
        return {"op": "premul_sum", "factor": float(factor)}
    raise InvalidArgument(f"{operation}: got {kind}, wanted SUM, AVG, PRODUCT, MIN, MAX, BAND, BOR, BXOR")


def reduce_into(operation: str, total: torch.Tensor, x: torch.Tensor, name: str) -> None:
    """Reduces `x` into `total` locally, without communication. `name` is the reduction, such as "sum"."""
    if name not in _TORCH_FUNCTIONS:
        raise InvalidArgument(f"{operation}: got several tensors for {name}, wanted one")
    unobserved(lambda: _TORCH_FUNCTIONS[name](total, x, out=total))
