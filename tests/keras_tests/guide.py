"""Runs the guide's lines for Keras on a regression. check_keras.py starts it."""

import keras
import numpy as np
from numpy.testing import assert_array_equal
from support.snippets import code_run_by

import pycoll

x = np.random.default_rng(0).standard_normal((1024, 8), np.float32)
y = x.sum(1, keepdims=True)
model = keras.Sequential([keras.Input((8,)), keras.layers.Dense(1, kernel_initializer="zeros")])
exec(code_run_by(__file__))

weights = model.get_weights()[0]
assert (weights > 0).all(), "The model has not moved towards the true weights, which are 1."
assert_array_equal(weights, pycoll.init().broadcast_object(weights))
