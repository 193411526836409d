"""Error feedback, which keeps an array's compression error for its next step."""

from typing import Any

import numpy as np

from .. import _core
from ..base.arguments import check_name
from ..base.device_arrays import cupy_of
from ..errors import InvalidArgument
from .factored_bucket import FIRST_RULE
from .zero_pages import numpy_zeros, torch_zeros


class Feedback(_core.Feedback):
    """Error feedback for one array or list of arrays: each step's compression error is added in the next step.

    ::

        feedback = pycoll.Feedback(x)
        for ...:
            comm.allreduce(x, codec=pycoll.Int4(), feedback=feedback)

    like: an array with as many elements as will be reduced, or their number. A torch tensor or CuPy array gets a
    residual of its library, on its device; anything else a NumPy one. A residual in host memory works for arrays on a
    CUDA device too, but is copied there and back each time.

    residual: an existing float32 or bfloat16 array, used in place as the residual; `like` is then ignored.

    dtype: the type of a new residual: "fp32", or "bf16" (torch only) for half the memory, rounded at each step.

    `residual` may be read and changed between operations. `report` describes the last operation: seconds of processor
    time in encode and decode (on a CUDA device: the host's), seconds on the wire, wire bytes sent, elements `sent` by
    this rank and `kept` in the result, and `dense_payloads`, the number of sparse chunks that were sent dense because
    that was smaller.

    With CUDA arrays, the host does not wait for these counts. Within one machine, TopK then reports upper bounds as
    `sent` and `kept`, and 0 as `dense_payloads`. TileTopK reports the world size times `sent` as `kept`. On any device,
    TileTopK's `kept` is the length of the array if it has switched to dense sums.
    """

    def __init__(self, like: Any = None, *, residual: Any = None, dtype: str = "fp32") -> None:
        self.residual = _zero_residual(like, dtype) if residual is None and like is not None else residual
        self.factors: dict[str, Any] = {}  # of PowerSGD, or of the rotations before Elias
        self._recorded_report: dict[str, Any] | None = None
        self._rule = 0.0, 1.0
        self._low_rank_rule = FIRST_RULE  # It loses nothing, as direct calls promise. Optimizers choose their own.
        self._low_rank_plan: Any = None
        self._unfactored: set[int] = set()  # "lowrank" sends these arrays of the list as it sends narrow ones.
        super().__init__(self.residual)

    def _set_rule(self, bound: float, feed: float) -> None:
        self._rule = bound, feed  # PowerSGD applies it outside the core.
        super()._set_rule(bound, feed)

    @property
    def report(self) -> dict[str, Any]:
        """Statistics of the last operation on this rank."""
        return dict(super().report) if self._recorded_report is None else dict(self._recorded_report)

    def note(self, report: dict[str, Any]) -> None:
        """Sets the statistics that `report` returns. Used by codecs implemented outside the compiled core."""
        self._recorded_report = report


def _zero_residual(like: Any, dtype: str) -> Any:
    check_name("Feedback", "dtype", dtype, ("fp32", "bf16"))
    arrays = like if isinstance(like, (list, tuple)) else [like]
    if not arrays or (isinstance(like, int) and like < 0):
        raise InvalidArgument(f"Feedback: like is {like!r}, wanted an array, a list of them, or a number of elements")
    count = like if isinstance(like, int) else sum(int(np.prod(np.shape(x), dtype=np.int64)) for x in arrays)
    if dtype == "bf16" or hasattr(arrays[0], "data_ptr"):
        import torch

        device = getattr(arrays[0], "device", None) if isinstance(arrays[0], torch.Tensor) else None
        return torch_zeros((count,), torch.bfloat16 if dtype == "bf16" else torch.float32, device)
    if cupy := cupy_of(arrays[0]):
        with arrays[0].device:
            return cupy.zeros(count, np.float32)
    return numpy_zeros(count)
