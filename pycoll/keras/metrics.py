"""The metrics of all ranks' data, which are computed from the sum of the metrics' variables."""

from __future__ import annotations

import zlib
from collections.abc import Callable
from typing import Any

import keras
import numpy as np

from ..comm import Communicator

Results = dict[str, tuple[Any, Any]]  # by name: this rank's own value, and that of all ranks


def combine(model: Any, comm: Communicator, *, may_be_same: bool) -> Results:
    """Leaves the combined state in the metrics. Collective.

    may_be_same: equal states count once, since ranks often evaluate on the same data.
    """
    variables = list({id(x): x for metric in model.metrics for x in metric.variables}.values())
    values = [keras.ops.convert_to_numpy(x) for x in variables]
    flat = np.concatenate([np.empty(0), *(x.ravel() for x in values)])
    own, checksums = _results(model), comm.allgather_object(zlib.crc32(flat.data))
    if flat.size and not (may_be_same and len(set(checksums)) == 1):
        sums = np.split(comm.allreduce(flat), np.cumsum([x.size for x in values])[:-1])
        for variable, value, total in zip(variables, values, sums, strict=True):
            total = total if variable.aggregation == "sum" else total / comm.size
            variable.assign(total.reshape(value.shape).astype(value.dtype))
    return {name: (own[name], value) for name, value in _results(model).items()}


def _results(model: Any) -> dict[str, Any]:
    found = {name: keras.ops.convert_to_numpy(x) for name, x in model.get_metrics_result().items()}
    return {name: x if x.ndim else float(x) for name, x in found.items()}


def merge_logs(comm: Communicator, logs: dict[str, Any], results: Results) -> None:
    """Puts the combined results into the logs. What is not a metric's result gets the ranks' mean. Collective."""
    own = {name: keras.ops.convert_to_numpy(x) for name, x in logs.items() if keras.ops.is_tensor(x)}
    own |= {name: x for name, x in logs.items() if isinstance(x, (int, float, np.number, np.ndarray))}
    known = {name for name, x in own.items() if name in results and np.allclose(x, results[name][0], equal_nan=True)}
    every = comm.allgather_object((own, known))
    for name in dict.fromkeys(name for values, _ in every for name in values):
        if name in known and all(name in theirs for values, theirs in every if name in values):
            logs[name] = results[name][1]
        else:
            mean = np.mean([values[name] for values, _ in every if name in values], axis=0)
            logs[name] = mean if mean.ndim else float(mean)


def before_result(model: Any, action: Callable[[], object]) -> None:
    """Calls `action` when evaluate() asks for its result, of which callbacks get only a copy. It acts once."""
    step, is_in_step = model.test_function, False

    def restore() -> None:
        vars(model).pop("get_metrics_result", None)
        model.test_function = step

    def test_function(*arguments: Any) -> Any:
        nonlocal is_in_step
        is_in_step = True
        try:
            return step(*arguments)
        except BaseException as error:
            if type(error).__name__ not in ("StopIteration", "OutOfRangeError"):  # These end data of unknown length.
                restore()
            raise
        finally:
            is_in_step = False

    def get_metrics_result() -> Any:
        if not is_in_step:
            restore()
            action()
        return type(model).get_metrics_result(model)

    vars(model).update(test_function=test_function, get_metrics_result=get_metrics_result)
