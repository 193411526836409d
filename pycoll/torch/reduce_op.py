"""Translates torch's reduce operations into the core's."""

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
_IN_TORCH = {"sum": torch.add, "prod": torch.mul, "min": torch.minimum, "max": torch.maximum}
_IN_TORCH |= {"and": torch.bitwise_and, "or": torch.bitwise_or, "xor": torch.bitwise_xor}
_BY_NUMBER = {hash(ReduceOp(kind)): name for kind, name in NAMES.items()}  # The hash is the quickest way to the kind.


def name_of(op: Any) -> Any:
    """Returns the core's name of a ReduceOp, or None if a name alone does not describe it."""
    return _BY_NUMBER.get(hash(op))


def operator_of(operation: str, op: Any, dtype: torch.dtype) -> dict[str, Any]:
    """Returns the core's arguments for a ReduceOp: op, and factor if it has one."""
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
    """Reduces two tensors of this rank, by the core's name of an operation."""
    if name not in _IN_TORCH:
        raise InvalidArgument(f"{operation}: got several tensors for {name}, wanted one")
    unobserved(lambda: _IN_TORCH[name](total, x, out=total))
