"""Computes the metrics of all ranks' data from the sum of the metrics' variables."""

import dis
import inspect
import zlib
from typing import Any

import keras
import numpy as np

from ..comm import Communicator
from ..errors import InvalidArgument

Results = dict[str, tuple[Any, Any]]  # by name: this rank's own value, and that of all ranks


def combine(model: Any, comm: Communicator, *, may_be_same: bool) -> Results:
    """Combines the ranks' metric variables in place, and returns the local and the combined results. Collective.

    may_be_same: if all ranks have equal variables, they are not summed, since ranks often evaluate on the same data.
    """
    variables = list({id(x): x for metric in model.metrics for x in metric.variables}.values())
    values = [keras.ops.convert_to_numpy(x) for x in variables]
    flat = np.concatenate([np.empty(0), *(x.ravel() for x in values)])
    own, checksums = _metric_results(model), comm.allgather_object(zlib.crc32(flat.data))
    if flat.size and not (may_be_same and len(set(checksums)) == 1):
        sums = np.split(comm.allreduce(flat), np.cumsum([x.size for x in values])[:-1])
        overwritten = {id(x): metric for metric in assigning_metrics(model.metrics) for x in metric.variables}
        for variable, value, total in zip(variables, values, sums, strict=True):
            is_sum, metric = variable.aggregation == "sum", overwritten.get(id(variable))
            total = total if is_sum and metric is None else total / comm.size
            if is_sum and metric is not None and not all(comm.allgather_object(np.allclose(total, value.ravel()))):
                raise InvalidArgument(
                    f"the metric {metric.name} does not add up, so it cannot be combined over ranks; leave it out, or "
                    'make its variables with add_variable(aggregation="mean") to get the mean of the ranks\' values'
                )
            variable.assign(total.reshape(value.shape).astype(value.dtype))
    return {name: (own[name], value) for name, value in _metric_results(model).items()}


def assigning_metrics(held: Any) -> list[Any]:
    """Returns the metrics in `held` whose update_state overwrites their variables and never adds, such as a maximum.

    Keras declares such variables as sums too. This function inspects the bytecode of update_state, because a call with
    made-up data could have side effects.
    """
    metrics = [each for each in keras.tree.flatten(held) if isinstance(each, keras.Metric)]
    found = [inner for metric in metrics for inner in assigning_metrics(getattr(metric, "metrics", []))]
    for metric in metrics:
        code = dis.get_instructions(inspect.unwrap(type(metric).update_state))
        words = {word for each in code for word in (each.opname, each.argrepr, str(each.argval))}
        if "assign" in words and not words & {"assign_add", "add", "+", "+=", "BINARY_ADD", "INPLACE_ADD"}:
            found.append(metric)
    return found


def _metric_results(model: Any) -> dict[str, Any]:
    found = {name: keras.ops.convert_to_numpy(x) for name, x in model.get_metrics_result().items()}
    return {name: x if x.ndim else float(x) for name, x in found.items()}


def merge_logs(comm: Communicator, logs: dict[str, Any], results: Results) -> None:
    """Puts the combined metric results into the logs, and averages other numeric entries over ranks. Collective."""
    own = {name: keras.ops.convert_to_numpy(x) for name, x in logs.items() if keras.ops.is_tensor(x)}
    own |= {name: x for name, x in logs.items() if isinstance(x, (int, float, np.number, np.ndarray))}
    known = {name for name, x in own.items() if name in results and np.allclose(x, results[name][0], equal_nan=True)}
    gathered = comm.allgather_object((own, known))
    for name in dict.fromkeys(name for values, _ in gathered for name in values):
        if name in known and all(name in theirs for values, theirs in gathered if name in values):
            logs[name] = results[name][1]
        else:
            mean = np.mean([values[name] for values, _ in gathered if name in values], axis=0)
            logs[name] = mean if mean.ndim else float(mean)
