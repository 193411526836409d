"""The variables of a Keras model's metrics. Their sum over clients gives an AUC or a recall over all samples."""

import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

import keras
import numpy as np

from ..keras.metrics import assigning_metrics

_COMPILED_METRICS_NAME = "compile_metrics"  # Keras's container of the metrics that compile() was given


class MetricStates:
    """Reads the variables of a Keras model's metrics at a client, and computes results from their sums at the server.

    Keras builds a model's metrics on the first batch, which a server never has. So this class builds its own copy of
    compile()'s metrics container. If Keras cannot build that, its exception propagates.

    predict: returns the outputs for a batch, or None; it is called only for a model that does not declare its outputs.
    is_custom: whether user code may change the metric values before a client reports them.
    """

    def __init__(self, model: Any, predict: Callable[[], Any], *, is_custom: bool = False) -> None:
        self._model, self._container, self._is_custom = model, None, is_custom
        named: dict[str, Any] = {}
        weighted: list[str] = []
        if own := next((each for each in model.metrics if each.name == _COMPILED_METRICS_NAME), None):
            self._container = container = _build_metrics_copy(own, _outputs_of(model, predict))
            named = dict(zip(container.result(), container.metrics, strict=True))
            weighted = list(named)[len(named) - len(keras.tree.flatten(own._user_weighted_metrics or [])) :]
        #: The names that compile() gives to scalars.
        self.compiled = [name for name, metric in named.items() if _is_scalar(metric.result())]
        # A loss is a mean by samples already, and those of several outputs appear only with the first batch.
        self._uncompiled_metrics = [
            each for each in model.metrics if each is not own and not each.name.endswith("loss")
        ]
        named |= {each.name: each for each in self._uncompiled_metrics}
        overwriting_ids = list(map(id, assigning_metrics(list(named.values()))))
        self._summable_names = {
            name for name, metric in named.items() if id(metric) not in overwriting_ids and _is_additive(metric)
        }
        self.not_means = frozenset(name for name, each in named.items() if name in weighted or not _is_mean(each))
        self._variables = _variables_of([self._container, *self._uncompiled_metrics])
        self.count = sum(math.prod(each.shape) for each in self._variables)

    def read(self, values: Mapping[str, float]) -> tuple[np.ndarray, set[str]]:
        """Returns the metrics' variables as a flat array, and the names in `values` that can be computed from them.

        values: the metrics that a client has just computed.
        """
        own = [each for each in self._model.metrics if each.name == _COMPILED_METRICS_NAME]
        parts = [keras.ops.convert_to_numpy(each).ravel() for each in _variables_of([*own, *self._uncompiled_metrics])]
        states = np.concatenate([np.empty(0), *parts])
        if states.size != self.count:  # A custom step does not use them, or the model was compiled again.
            return np.zeros(self.count), set()
        explained = self._summable_names & values.keys()
        if self._is_custom or _has_own_step(self._model):
            results = _scalars(self._model.get_metrics_result())
            explained = {n for n in explained & results.keys() if np.isclose(results[n], values[n], equal_nan=True)}
        if not (is_finite := np.isfinite(states)).all():
            return np.where(is_finite, states, 0), {name for name in explained if math.isfinite(values[name])}
        return states, explained

    def results(self, sums: np.ndarray) -> dict[str, float]:
        """Returns the metrics' values, given the sum over clients of the variables that read() returned."""
        ends = np.cumsum([math.prod(each.shape) for each in self._variables])
        for variable, values in zip(self._variables, np.split(sums, ends), strict=False):
            whole = values if "float" in variable.dtype else values.round()
            variable.assign(whole.reshape(variable.shape).astype(variable.dtype))
        results = dict(self._container.result()) if self._container else {}
        found = _scalars(results | {each.name: each.result() for each in self._uncompiled_metrics})
        for metric in filter(None, [self._container, *self._uncompiled_metrics]):
            metric.reset_state()
        return found


def _outputs_of(model: Any, predict: Callable[[], Any]) -> Any:
    if not (outputs := getattr(model, "outputs", None)):
        return predict()
    declared = outputs[0] if len(outputs) == 1 else model.output
    return keras.tree.map_structure(lambda each: keras.ops.zeros([n or 1 for n in each.shape], each.dtype), declared)


def _build_metrics_copy(compiled: Any, outputs: Any) -> Any:
    """Returns a built copy of compile()'s metrics container, which shares the user's metric objects.

    The stand-in targets only decide which kind of mean a name such as "accuracy" is.
    """
    container = type(compiled)(
        compiled._user_metrics, compiled._user_weighted_metrics, output_names=compiled.output_names
    )
    stand_in = keras.ops.zeros((1, 1)) if outputs is None else outputs
    container.build(stand_in, stand_in)
    if outputs is not None:
        groups = [*container._flat_metrics, *container._flat_weighted_metrics]
        for group, output in zip(groups, 2 * container._flatten_y(outputs), strict=True):
            for metric in group.metrics if group else ():
                if not _is_mean(metric):  # F1Score and R2Score make variables for their first batch.
                    with suppress(Exception):  # Others may need targets of another shape.
                        metric.update_state(output, output)
                    metric.reset_state()
    return container


def plain_means(model: Any) -> set[str]:
    """Returns the names of the loss, and of the metrics of compile() that are known to be means before being built."""
    given = keras.tree.flatten([each._user_metrics for each in model.metrics if each.name == _COMPILED_METRICS_NAME])
    names = {"loss", "accuracy", "acc"}
    for each in given:
        with suppress(ValueError):  # Keras resolves some names only with a batch.
            metric = keras.metrics.get(each)
            if not isinstance(metric, keras.Metric) or _is_mean(metric):
                names.add(each if isinstance(each, str) else getattr(each, "name", ""))
    return names


def _variables_of(metrics: list[Any]) -> list[Any]:
    return list({id(each): each for metric in metrics if metric is not None for each in metric.variables}.values())


def _is_additive(metric: Any) -> bool:
    return bool(metric.variables) and all(each.aggregation == "sum" for each in metric.variables)


def _is_mean(metric: Any) -> bool:
    return type(metric).result is keras.metrics.Mean.result


def _has_own_step(model: Any) -> bool:
    """Returns whether user code overrides a step, and so may report other values than those of the metrics."""
    names = ("fit", "evaluate", "train_step", "test_step", "compute_metrics")
    return any(name in vars(model) or getattr(type(model), name) is not getattr(keras.Model, name) for name in names)


def _is_scalar(value: Any) -> bool:
    return not isinstance(value, dict) and len(getattr(value, "shape", ())) == 0


def _scalars(results: Mapping[str, Any]) -> dict[str, float]:
    return {name: float(keras.ops.convert_to_numpy(value)) for name, value in results.items() if _is_scalar(value)}
