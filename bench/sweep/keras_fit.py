"""Keras's fit() with DistributedOptimizer, beside the same steps without communication."""

import time
from collections.abc import Iterator
from functools import partial
from typing import Any

import keras
import numpy as np
import tensorflow as tf
from harness.turns import Seconds

import pycoll
from pycoll import Communicator
from sweep.features import Act, feature, require

STEPS, BATCH = 40, 24


def time_steps(model: Any, batches: Any) -> Seconds:
    """Times fit() up to the end of its last step. Its return waits for tf.data's autotuning, which sleeps for 10 ms
    times a power of two."""
    stamps = [time.perf_counter()]

    def note(_: int, logs: dict[str, Any]) -> None:
        float(logs["loss"])  # It waits for the step.
        stamps.append(time.perf_counter())

    model.fit(batches, shuffle=False, verbose=0, callbacks=[keras.callbacks.LambdaCallback(on_train_batch_end=note)])
    return Seconds(stamps[STEPS] - stamps[0])


def fitted(comm: Communicator, width: int) -> Iterator[tuple[Act, Act]]:
    x = np.random.default_rng(comm.rank).standard_normal((STEPS * BATCH, width), np.float32)
    batches = tf.data.Dataset.from_tensor_slices((x, np.sin(x))).batch(BATCH)

    def compiled(optimizer: Any) -> Any:
        keras.utils.set_random_seed(0)
        model = keras.Sequential([keras.Input((width,)), *(keras.layers.Dense(width, "tanh") for _ in range(4))])
        model.compile(optimizer, "mse", jit_compile=False)
        return model

    own = compiled(pycoll.DistributedOptimizer(keras.optimizers.Adam()))
    first = own.get_weights()[0]
    yield partial(time_steps, own, batches), partial(time_steps, compiled(keras.optimizers.Adam()), batches)
    every = comm.allgather_object(own.get_weights()[0])
    require(all(np.array_equal(each, every[0]) for each in every) and (every[0] != first).any(), "a rank's model")


FEATURES = [feature("Keras's `fit`", "without communication", "units a layer", (40, 400, 1260), fitted, is_bound=True)]
