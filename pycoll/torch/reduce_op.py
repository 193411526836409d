"""torch's reduce operations as the core's."""

from __future__ import annotations

from typing import Any

import torch
from torch.distributed import ReduceOp

from ..errors import InvalidArgument
from .staging import KNOWN

_Type = ReduceOp.RedOpType

_NAMES = {
    _Type.SUM: "sum",
    _Type.AVG: "avg",
    _Type.PRODUCT: "prod",
    _Type.MIN: "min",
    _Type.MAX: "max",
    _Type.BAND: "and",
    _Type.BOR: "or",
    _Type.BXOR: "xor",
}
_SUM = _Type.SUM
_BY_NUMBER = {kind.value: name for kind, name in _NAMES.items()}  # to hash and compare an enum of torch is slow


def name_of(op: Any) -> Any:
    """The core's name of a ReduceOp; None where a name alone does not say it."""
    return "sum" if op == _SUM else _BY_NUMBER.get(op.op.value)


def operator_of(operation: str, op: Any, dtype: torch.dtype) -> dict[str, Any]:
    """The arguments that name a ReduceOp to the core: op, and factor where it has one."""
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
