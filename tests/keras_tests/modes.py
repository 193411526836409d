"""Compares the weights of two ranks with NumPy's after each step: `modes.py FOLDER MODE-CODEC-LOOP...`.

All elements of a gradient have the same magnitude, as do those of a fragment under error reset. So quantizers lose
nothing, and the right weights follow without them.
"""

import os
import sys
import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

BACKEND = os.environ["KERAS_BACKEND"]
if BACKEND == "jax":
    sys.modules["tensorflow"] = None  # Keras would import it, which takes longer than the quick rows do.

import keras  # noqa: E402
import numpy as np  # noqa: E402
from keras import ops  # noqa: E402

import pycoll  # noqa: E402
from pycoll.training.gradients.auto import auto_codec  # noqa: E402
from pycoll.training.gradients.auto.candidates import Choice  # noqa: E402


class Loop(NamedTuple):
    """overflow: the step in which rank 1's gradient is infinite. missing: so many of the last batches it lacks."""

    accumulation: int | None = None
    overflow: int | None = None
    missing: int = 0


STEPS, RATE, FRAGMENTS = 10, 0.25, 4
SIGNS = np.random.default_rng(0).choice(np.float32([-1, 1]), (32, 32))
X, Y = np.random.default_rng(1).uniform(0.5, 1.5, (2, STEPS, 2, 1, 1)).astype("f4")  # by step and rank
# A step rounds fewer than 16 times, the numbers are below 4, and later steps do not enlarge an error.
TOLERANCE = STEPS * 16 * 2.0**-23
MODES = {
    "compiled": {"jit_compile": True},  # On TensorFlow, SyncCallback turns XLA off.
    "uncompiled": {"jit_compile": False},
    "eager": {"jit_compile": False, "run_eagerly": True},
}
#: The wrapper's arguments, and the number of updates before error reset begins.
CODECS = {
    "dense": ({}, np.inf),
    "int8": ({"codec": "int8"}, np.inf),
    "auto": ({"codec": "auto"}, np.inf),
    "reset": ({"codec": "int8", "error_reset": True}, 0),
    "auto_reset": ({"codec": "auto", "error_reset": True}, 2),
}
LOOPS = {
    "fit": Loop(),
    "accumulation": Loop(accumulation=2),
    "loss_scale": Loop(overflow=3),
    "all_with_fewer_batches": Loop(accumulation=2, overflow=3, missing=2),
    "fit_after_eager_step": Loop(missing=2),
    "own_loop": Loop(),
    "own_branch": Loop(),
}


def right_weights(loop: Loop, updates_before_reset: float) -> Iterator[np.ndarray]:
    """Those of both ranks after each step, by SGD on (x * weight - y) ** 2 / 2."""
    weights, total, correction = np.zeros((3, 2, *SIGNS.shape))
    batches, exchanges, resets, accumulation = 0, 0, False, loop.accumulation or 1
    for step in range(STEPS):
        ranks = 2 if step < STEPS - loop.missing else 1
        gradients = X[step] * (X[step] * weights - Y[step] * SIGNS)
        gradients[ranks:] = 0
        if step != loop.overflow:
            total, batches = total + gradients * (1 if resets else 2 / ranks), batches + 1
            if batches % accumulation == 0:
                weights, total = weights - RATE / accumulation * (total if resets else total.mean(0)), 0 * total
        if resets:  # The fragments take turns to move to the ranks' mean, which arrives one step late.
            weights, correction, exchanges = weights + correction, 0 * correction, exchanges + 1
            rows = np.split(np.arange(len(SIGNS)), FRAGMENTS)[exchanges % FRAGMENTS]
            correction[:, rows] = (weights.mean(0) - weights)[:, rows]
        resets = batches // accumulation >= updates_before_reset
        yield weights


class Model(keras.Model):
    def __init__(self) -> None:
        super().__init__()
        self.weight = self.add_weight(shape=SIGNS.shape, initializer="zeros", name="weight")
        self.built = True

    def call(self, x: Any) -> Any:
        return x * self.weight


def loss(y: Any, predicted: Any) -> Any:
    return ops.sum(ops.square(predicted - y), axis=(1, 2)) / 2


def fit(model: Model, loop: Loop, steps: slice) -> list[np.ndarray]:
    """This rank's weights after each of its batches."""

    def record(*_: Any, **__: Any) -> None:
        if BACKEND == "jax":
            model.jax_state_sync()
        seen.append(model.get_weights()[0])

    seen: list[np.ndarray] = []
    x, y = X[:, comm.rank], Y[:, comm.rank] * SIGNS
    if comm.rank == 1 and loop.overflow is not None:
        y[loop.overflow] = np.inf
    callbacks = [pycoll.keras.SyncCallback(), keras.callbacks.LambdaCallback(on_train_batch_end=record)]
    model.fit(x[steps], y[steps], batch_size=1, shuffle=False, verbose=0, callbacks=callbacks)
    return seen


def gradient_at(model: Model, step: int) -> Any:
    x, y = X[step, comm.rank], Y[step, comm.rank]
    return ops.convert_to_tensor(x * (x * model.get_weights()[0] - y * SIGNS))


def fit_after_eager_step(model: Model, loop: Loop, steps: slice) -> list[np.ndarray]:
    """The second fit() traces nothing. A rank without batches must still send what a compiled step does."""
    seen = fit(model, loop, slice(2))
    model.optimizer.apply([gradient_at(model, 2)], [model.weight])
    return [*seen, model.get_weights()[0], *fit(model, loop, slice(3, steps.stop))]


def own_loop(model: Model, mode: str, *, has_branch: bool) -> Iterator[np.ndarray]:
    """has_branch: each step is in a condition, and follows one that is traced but not taken."""
    optimizer, framework = model.optimizer, sys.modules[BACKEND]
    optimizer.build([model.weight])
    variables = [model.weight, *optimizer.variables]

    def apply(gradient: Any) -> None:
        optimizer.apply([gradient], [model.weight])

    def stateless(gradient: Any, values: list[Any]) -> list[Any]:
        with keras.StatelessScope(list(zip(variables, values, strict=True))) as scope:
            apply(gradient)
        return [scope.get_current_value(variable) for variable in variables]

    def on_jax(gradient: Any, is_taken: Any) -> None:
        old = [variable.value for variable in variables]
        if has_branch:  # Outside of jit, it captures arrays that have values.
            new = ops.cond(is_taken, lambda: stateless(gradient, old), lambda: old)
        else:
            new = framework.jit(stateless)(gradient, old)
        for variable, value in zip(variables, new, strict=True):
            variable.assign(value)

    def step(gradient: Any, is_taken: Any) -> None:
        ops.cond(is_taken, lambda: apply(gradient), lambda: None) if has_branch else apply(gradient)

    if mode == "compiled":
        step = on_jax if BACKEND == "jax" else (framework.compile if BACKEND == "torch" else framework.function)(step)
    for number in range(STEPS):
        if has_branch and comm.rank == 0:
            step(gradient_at(model, number), ops.convert_to_tensor(False))
        step(gradient_at(model, number), ops.convert_to_tensor(True))
        yield model.get_weights()[0]
    optimizer.finalize_variable_values([model.weight])


def check(mode: str, codec: str, name: str) -> None:
    keras.backend.clear_session(free_memory=False)  # After some models, torch would stop compiling.
    model, loop, (options, updates_before_reset) = Model(), LOOPS[name], CODECS[codec]
    optimizer = keras.optimizers.SGD(RATE, gradient_accumulation_steps=loop.accumulation)
    if loop.overflow is not None:
        optimizer = keras.optimizers.LossScaleOptimizer(optimizer, 8.0, dynamic_growth_steps=3)
    model.compile(pycoll.DistributedOptimizer(optimizer, **options), loss, **MODES[mode])
    steps = slice(STEPS - loop.missing * comm.rank)
    if name.startswith("own"):
        seen = list(own_loop(model, mode, has_branch=name == "own_branch"))
    else:
        seen = (fit_after_eager_step if name == "fit_after_eager_step" else fit)(model, loop, steps)
    right = np.array(list(right_weights(loop, updates_before_reset)))
    np.testing.assert_allclose(seen, right[steps, comm.rank], 0, TOLERANCE)
    np.testing.assert_allclose(model.get_weights()[0], right[-1].mean(0), 0, TOLERANCE)


def choose(link: Any, step: Any, work: Any, present: Choice) -> Choice:
    """Replaces the rule of "auto", which depends on time. Error reset is not yet allowed after the first update."""
    return Choice("int4", True) if work.allows_error_reset else Choice("none" if present.codec == "int8" else "int8")


if __name__ == "__main__":
    comm = pycoll.init(timeout=120)
    for row in sys.argv[2:]:
        try:
            with mock.patch.object(auto_codec, "choose", choose):
                check(*row.split("-"))
            outcome = "passed"
        except Exception:
            outcome = traceback.format_exc()
        Path(sys.argv[1], f"{row}.{comm.rank}").write_text(outcome)
    comm.barrier()
