"""Compares the model from the guide's lines for Keras with that of one process. check_keras.py starts it."""

import keras
import numpy as np
from numpy.testing import assert_allclose, assert_array_equal
from support.snippets import code_run_by

import pycoll

STEPS, KERAS_BATCH = 16, 32


def new_model():
    return keras.Sequential([keras.Input((8,)), keras.layers.Dense(1, kernel_initializer="zeros")])


def momentums_of(model):
    momentums = [each.numpy() for each in model.optimizer.variables if each.name.endswith("_momentum")]
    assert len(momentums) == len(model.weights)
    return momentums


# Each rank's share of the data repeats one sample, so shuffling changes nothing.
samples = np.random.default_rng(0).standard_normal((pycoll.init().size, 8), np.float32)
x = np.tile(samples, (STEPS * KERAS_BATCH, 1))
y = x.sum(1, keepdims=True)
model = new_model()
exec(code_run_by(__file__))

alone = new_model()
alone.compile(keras.optimizers.Adam(), "mse")
alone.fit(samples, y[: len(samples)], epochs=STEPS, verbose=0)

for weights, expected in zip(model.get_weights(), alone.get_weights(), strict=True):
    assert_allclose(weights, expected, atol=1e-5)  # A step of Adam moves a weight by about 1e-3.
    assert_array_equal(weights, pycoll.init().broadcast_object(weights))

# Adam's steps hardly depend on the gradients' scale, but its moments do.
# A sum in place of the mean would at least double them, and rounding stays far below the tolerance.
for moment, expected in zip(momentums_of(model), momentums_of(alone), strict=True):
    assert_allclose(moment, expected, rtol=1e-3, atol=1e-5)
