"""Checks a compressed collective, and measures its error.

Many codecs have no error bound. But with error feedback every codec keeps what it loses in the ranks' residuals, so the
result plus the residuals must be the exact result, apart from rounding. The ranks' residuals are combined by running
the same collective on them without compression.
"""

import math
from collections.abc import Callable
from typing import Any

import numpy as np

from ...codec.feedback import Feedback
from .case import UNIT, Case, Collective, fill, on_host, oracle


def check_compressed(
    case: Case, collective: Collective, call: Callable[..., Any], send: Any, result: Any
) -> tuple[int, int, float, float]:
    """Runs a compressed collective and checks its result. Collective.

    Returns this rank's number of wrong elements, number of checked elements and largest absolute error, and then the
    relative error over all ranks in the Euclidean norm.
    """
    feedback = Feedback(send)
    call(step=0, feedback=feedback)
    lost = _run_uncompressed(case, collective, on_host(feedback.residual))
    # The call that is timed has no feedback. With the same step it must lose the same.
    fill(case, send)
    call(step=0)
    wrong, checked, worst, squares, bound = 0, 0, 0.0, np.zeros(2), _rounding_bound(case, collective)
    for where, want, _ in oracle(case, collective):
        exact = want.astype(np.float64)
        error = on_host(result[where]) - exact
        wrong += int(np.count_nonzero(~(np.abs(error + lost[where]) <= bound)))  # also catches NaN
        checked += len(exact)
        worst = max(worst, float(np.abs(error).max()))
        squares += np.square(error).sum(), np.square(exact).sum()
    case.comm.allreduce(squares)
    return wrong, checked, worst, math.sqrt(squares[0] / squares[1]) if squares[1] else 0.0


def _run_uncompressed(case: Case, collective: Collective, residual: np.ndarray) -> np.ndarray:
    plain = Case(case.comm, None, case.count, "float32", case.op)
    count = collective.counts(plain)[1]
    out = None if count is None else np.empty(count, np.float32)
    collective.pycoll(plain, residual, out)()
    return residual if out is None else out


def _rounding_bound(case: Case, collective: Collective) -> float:
    """Returns a bound on the rounding error of the result plus the residuals.

    Inputs and their decoded values are at most 1 in magnitude, so sums are at most P and their residuals 2P.
    """
    terms = case.size if collective.reduces else 1
    # A term is rounded in float32 when it is decoded, subtracted and added, and when its residual is added; so is the
    # sum. A half is rounded as the sum of a node and as the result.
    bound = 4 * (terms + 1) * 2 * terms * UNIT["float32"] + 2 * terms * UNIT[case.dtype]
    return bound / terms if case.op == "avg" else bound
