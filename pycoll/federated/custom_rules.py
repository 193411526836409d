"""Runs a user's aggregation rule or server optimizer on full arrays, with the frozen weights that rounds omit."""

import numpy as np

from ..errors import InvalidArgument
from .aggregate import Accumulator, Aggregate
from .fusion import Distill
from .optimizer import FedAvg
from .shared_model import HOW_TO_AVERAGE, SharedModel

_OMIT_FROZEN_HINT = "its arrays have the frozen weights, which Federation(frozen='local') leaves out"


def accumulator_of(rule: Aggregate, model: SharedModel, parameters: np.ndarray, round: int) -> Accumulator:
    # The model of Distill needs the clients' frozen weights, whichever it was built with.
    is_distilled = isinstance(rule, Distill) and model.base and model.shows_frozen and not model.has_frozen
    if is_distilled or (model.kept and _is_custom(rule, "__call__", "accumulator")):
        return _AccumulatorWithFrozen(rule, model, parameters, round)
    return rule.accumulator(parameters, round)


def step_of(optimizer: FedAvg, model: SharedModel, parameters: np.ndarray, update: np.ndarray) -> np.ndarray:
    layout, base = model.layout, model.kept
    if not (layout and base and _is_custom(optimizer, "step", "direction")):
        return optimizer.step(parameters, update)
    optimizer.state = {name: layout.widened(each) for name, each in optimizer.state.items()}
    stepped = optimizer.step(base.added_to(parameters), layout.widened(update))
    return _exchanged_part(optimizer, model, stepped, base.added_to(parameters))


class _AccumulatorWithFrozen:
    """Wraps an aggregation rule's accumulator, and inserts zeros for the frozen weights into each update."""

    def __init__(self, rule: Aggregate, model: SharedModel, parameters: np.ndarray, round: int) -> None:
        assert model.layout and model.base
        self._rule, self._model, self._layout = rule, model, model.layout
        self._inner = rule.accumulator(model.base.added_to(parameters), round)

    def add(self, update: np.ndarray, weight: int, *fisher: np.ndarray) -> None:
        self._inner.add(self._layout.widened(update), weight, *map(self._layout.widened, fisher))

    def result(self) -> np.ndarray:
        result = self._inner.result()
        return _exchanged_part(self._rule, self._model, result, np.broadcast_to(0.0, max(self._layout.lengths)))


def _is_custom(rule: object, *methods: str) -> bool:
    """Returns whether user code defines one of these methods of `rule`, an aggregation rule or a server optimizer."""
    return any(not getattr(type(rule), name).__module__.startswith(f"{__package__}.") for name in methods)


def _exchanged_part(rule: object, model: SharedModel, result: np.ndarray, unchanged: np.ndarray) -> np.ndarray:
    """Returns the result of an aggregation rule or server optimizer without the frozen weights.

    Warns if the result changes frozen weights, and raises InvalidArgument if it has the wrong shape.
    unchanged: a result that would leave the frozen weights as they are.
    """
    assert model.layout
    name = type(rule).__name__
    if np.shape(result) != unchanged.shape:
        raise InvalidArgument(
            f"Federation: {name} returned {list(np.shape(result))}, wanted [{unchanged.size}]; {_OMIT_FROZEN_HINT}"
        )
    if model.layout.changes(np.asarray(result), unchanged):
        model.warn_once(f"{name} changes frozen weights, which is undone; {HOW_TO_AVERAGE}")
    return model.layout.exchanged(np.asarray(result))
