"""Limits one client's effect on the model: bounds its update and its weight, and keeps the server's step finite."""

import copy

import numpy as np

from .aggregate import is_finite
from .custom_rules import step_of
from .method import Method
from .optimizer import FedAdam, FedAvg, FedAvgM
from .privacy import clipped
from .schema import Schema
from .shared_model import HOW_TO_AVERAGE


def bounded_update(method: Method, update: np.ndarray) -> np.ndarray:
    return update if method.max_norm is None else clipped(update, method.max_norm)


def bounded_samples(method: Method, samples: int) -> int:
    return samples if method.max_samples is None else min(samples, int(method.max_samples))


def finite_step(
    optimizer: FedAvg, exact: np.ndarray, update: np.ndarray, schema: Schema, scratch: np.ndarray | None = None
) -> tuple[np.ndarray, np.ndarray] | None:
    """Takes the server optimizer's step, and returns the next parameters in float64 and in the clients' dtype.

    Returns None, and takes no step, if the parameters or the optimizer's state would overflow.
    scratch: float64[count] that may be overwritten and returned, such as an update that nothing else refers to.
    """
    before, layout = optimizer.state, schema.model.layout
    is_built_in = type(optimizer) in (FedAvg, FedAvgM, FedAdam)
    is_lossless = not (schema.method.privacy or schema.method.codec or schema.method.downlink)

    def attempt(update: np.ndarray) -> tuple[np.ndarray, np.ndarray] | None:
        # The built-in optimizers replace their arrays, but a subclass may write into them.
        optimizer.state = dict(before) if is_built_in else copy.deepcopy(before)
        with np.errstate(over="ignore", invalid="ignore"):
            buffers = layout.buffer_updates(update) if layout else {}
            plain = update[exact.size - (0 if layout else schema.model.statistics) :].copy()
            if is_built_in and scratch is not None:
                stepped = np.multiply(optimizer.direction(update), optimizer.lr, out=scratch)
                stepped += exact
            else:
                stepped = step_of(optimizer, schema.model, exact, update)
            if plain.size:  # Statistics skip the server's optimizer, as a layout's buffers do.
                stepped[-plain.size :] = exact[-plain.size :] + plain
            if layout:
                if is_lossless and layout.has_frozen and (names := layout.changes(stepped, exact)):
                    schema.model.warn_once(f"a round changes frozen {names[0]!r}, which is undone; {HOW_TO_AVERAGE}")
                layout.correct(stepped, exact, buffers)
                if not layout.can_hold(stepped):
                    return None
            rounded = stepped.astype(schema.dtype)
        moments = [each.reshape(-1) for each in optimizer.state.values() if isinstance(each, np.ndarray)]
        return (stepped, rounded) if all(map(is_finite, [rounded, *moments])) else None

    if result := attempt(update):
        return result
    # Momentum that overflows on its own would void every later round, so it is dropped.
    optimizer.state = before if attempt(np.zeros_like(update)) else {}
    return None
