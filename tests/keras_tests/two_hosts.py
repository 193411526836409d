"""Error reset on four ranks, of which the third has a host to itself. check_keras.py starts it."""

import os
import sys
from pathlib import Path

import keras
import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

import pycoll
from pycoll.keras.error_reset import ErrorReset
from pycoll.runtime.bootstrap import group

group.node_key = lambda: "0010"[int(os.environ["PYCOLL_RUN_RANK"])]
comm = pycoll.init(timeout=60)
MASK = np.random.default_rng(0).random((64, 256)) < 0.5


def change(rank, step):
    return np.random.default_rng([rank, step]).standard_normal(MASK.shape, np.float32) * MASK


def check_the_rule(codec):
    """The mean of the ranks' weights has all changes, neighbours stay together, and masked weights stay zero."""
    reset, weights, correction = ErrorReset(comm), *np.zeros((2, *MASK.shape), np.float32)
    reset.advance(codec, [weights], [correction])
    for step in range(10):
        weights += change(comm.rank, step) * (step < 6)
        reset.advance(codec, [weights], [correction])
        weights += correction
        if comm.rank == 0:  # As a checkpoint of one rank does.
            reset.wait()
        comm.barrier()
    reset.wait()
    every = comm.allgather_object(weights)
    assert_allclose(sum(every), sum(change(rank, step) for rank in range(4) for step in range(6)), atol=1e-4)
    assert_allclose(every[0], every[3], atol=1e-5)
    assert not weights[~MASK].any() and reset.shared[0].any()
    assert all(np.array_equal(each, reset.shared[0]) for each in comm.allgather_object(reset.shared[0]))
    reset.close()


def made():
    model = keras.Sequential([keras.Input((16,)), keras.layers.Dense(64, "tanh"), keras.layers.Dense(1)])
    model.compile(pycoll.DistributedOptimizer(keras.optimizers.SGD(0.02), error_reset=True), "mse")
    model.optimizer.build(model.trainable_variables)
    return model


def fit(model, epochs, steps=12, **options):
    x = np.random.default_rng(comm.rank).normal(size=(8 * steps, 16)).astype("f4")
    return model.fit(x, np.sin(x[:, :1]), 8, epochs, verbose=0, shuffle=False, **options).history["loss"]


def check_fit(path):
    """A checkpoint with an exchange in flight resumes exactly, and a rank with fewer batches hangs no neighbour."""
    whole, resumed = made(), made()
    save = keras.callbacks.LambdaCallback(on_epoch_end=lambda epoch, _: epoch or whole.save_weights(path))
    first, last = fit(whole, 2, callbacks=[save])
    assert last < first
    resumed.load_weights(path)
    fit(resumed, 2, initial_epoch=1)
    assert_array_equal(resumed.get_weights()[0], whole.get_weights()[0])
    with pytest.raises(Exception, match="all need the same number of batches"):
        fit(made(), 1, steps=12 - 3 * (comm.rank == 1))


for each in (None, pycoll.Sign()):
    check_the_rule(each)
check_fit(Path(sys.argv[1]) / f"{comm.rank}.weights.h5")
comm.barrier()
