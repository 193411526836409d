"""One pass of a Keras model over a client's arrays."""

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

import keras

from .seeds import seeded

Arrays = tuple[Any, ...]  # inputs, targets, and perhaps sample weights


def train_epoch(model: Any, arrays: Arrays, batch: int, *seeds: int) -> Mapping[str, Any]:
    """Trains for one epoch as fit() does without shuffling, and returns the logs."""
    if _can_run_steps_directly(model, arrays, "fit"):
        model.make_train_function()
        logs = _run_steps(model, model.train_function, arrays, batch)
        model.optimizer.finalize_variable_values(model.trainable_weights)
        return logs
    x, y, *rest = arrays
    with _seeding_torch(model, *seeds) as callbacks:
        options = {"sample_weight": next(iter(rest), None), "callbacks": callbacks}
        history = model.fit(x, y, batch, shuffle=False, verbose=0, **options)
    return {name: values[-1] for name, values in getattr(history, "history", {}).items()}


def evaluate(model: Any, arrays: Arrays, batch: int) -> Mapping[str, Any]:
    if _can_run_steps_directly(model, arrays, "evaluate"):
        model.make_test_function()
        return _run_steps(model, model.test_function, arrays, batch)
    x, y, *rest = arrays
    return model.evaluate(x, y, batch, 0, next(iter(rest), None), return_dict=True)


def _can_run_steps_directly(model: Any, arrays: Arrays, method: str) -> bool:
    """Returns whether to call the model's step function directly, in place of fit() or evaluate().

    On TensorFlow, each call of these methods builds a tf.data pipeline, which takes as long as a hundred small steps.
    The pipeline is skipped where it would only slice the arrays.
    """
    is_plain = method not in vars(model) and getattr(type(model), method) is getattr(keras.Model, method)
    return (
        keras.backend.backend() == "tensorflow"
        and is_plain
        and getattr(model, "_distribute_strategy", None) is None
        and all(array.dtype.kind in "biuf" for array in keras.tree.flatten(arrays))
        and not (len(arrays) == 3 and keras.tree.is_nested(arrays[1]))  # Keras matches those weights to the outputs.
    )


def _run_steps(model: Any, function: Any, arrays: Arrays, batch: int) -> Mapping[str, Any]:
    import tensorflow as tf

    structure, floatx = keras.tree.lists_to_tuples(arrays), keras.config.floatx()
    columns = [x.astype(floatx, copy=False) if x.dtype.kind == "f" else x for x in keras.tree.flatten(structure)]
    starts, steps = range(0, len(columns[0]), batch), model.steps_per_execution
    model.reset_metrics()
    logs = {}
    for first in range(0, len(starts), steps):
        parts = ([tf.constant(x[start : start + batch]) for x in columns] for start in starts[first : first + steps])
        logs = function(keras.tree.pack_sequence_as(structure, part) for part in parts)
    return logs


@contextmanager
def _seeding_torch(model: Any, *numbers: int) -> Iterator[list[Any]]:
    """Yields callbacks for fit() that seed torch's generator when training begins.

    On torch, Dropout draws from that generator, and so does the first fit()'s set-up.
    """
    with ExitStack() as stack:
        seeding = keras.callbacks.LambdaCallback(on_train_begin=lambda _: stack.enter_context(seeded(model, *numbers)))
        yield [seeding] if keras.backend.backend() == "torch" else []
