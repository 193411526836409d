"""Keras's fit() with DistributedOptimizer, beside the same steps without communication."""

from collections.abc import Iterator
from typing import Any

import keras
import numpy as np
import tensorflow as tf

import pycoll
from pycoll import Communicator
from sweep.features import Act, feature, require

STEPS, BATCH = 40, 24


def fitted(comm: Communicator, width: int) -> Iterator[tuple[Act, Act]]:
    x = np.random.default_rng(comm.rank).standard_normal((STEPS * BATCH, width), np.float32)
    # With tf.data's autotuning, fit() takes 10 ms times a power of two, which hides the time of its steps.
    options = tf.data.Options()
    options.autotune.enabled = False
    batches = tf.data.Dataset.from_tensor_slices((x, np.sin(x))).batch(BATCH).with_options(options)

    def compiled(optimizer: Any) -> Any:
        keras.utils.set_random_seed(0)
        model = keras.Sequential([keras.Input((width,)), *(keras.layers.Dense(width, "tanh") for _ in range(4))])
        model.compile(optimizer, "mse", jit_compile=False)
        return model

    def act(model: Any) -> Act:
        return lambda: model.fit(batches, shuffle=False, verbose=0)

    own = compiled(pycoll.DistributedOptimizer(keras.optimizers.Adam()))
    first = own.get_weights()[0]
    yield act(own), act(compiled(keras.optimizers.Adam()))
    every = comm.allgather_object(own.get_weights()[0])
    require(all(np.array_equal(each, every[0]) for each in every) and (every[0] != first).any(), "a rank's model")


FEATURES = [feature("Keras's `fit`", "without communication", "units a layer", (40, 400, 1260), fitted, is_bound=True)]
