"""Keras's row of the table in support/front_ends.py, on two hosts. check_keras.py starts it.

Keras averages when it applies gradients, so it sends none that a loop skips or discards.
"""

import itertools
import os
import sys
from pathlib import Path

import keras
import numpy as np
from numpy.testing import assert_array_equal

import pycoll
from pycoll.runtime.bootstrap import group

RANKS, FOLDER, IS_QUICK = int(sys.argv[1]), Path(sys.argv[2]), os.environ.get("PYCOLL_TEST_QUICK") == "1"
group.node_key = lambda: str(2 * int(os.environ["PYCOLL_RUN_RANK"]) // RANKS)
comm = pycoll.init(timeout=120)
STEPS, BAD, SPIKE = 8, (0, 3), 1e4
TOLERANCES = {"int8": 0.08, "int4": 0.3, "elias:2": 0.25}


def weights_of(model):
    return np.concatenate([each.astype("f4").ravel() for each in model.get_weights()])


def make(codec, dtype, seed=0, scales=False, **options):
    keras.utils.set_random_seed(seed)
    layers = keras.layers.Dense(128, "tanh", dtype=dtype), keras.layers.Dense(48, dtype=dtype)
    model = keras.Sequential([keras.Input((48,)), *layers])
    optimizer = keras.optimizers.SGD(1.0, momentum=0.5, **options)
    if scales:
        optimizer = keras.optimizers.LossScaleOptimizer(optimizer, 1024.0, dynamic_growth_steps=2)
    model.compile(pycoll.DistributedOptimizer(optimizer, codec=codec), "mse")
    model.optimizer.build(model.trainable_variables)
    model.first = weights_of(model)
    return model


def train(model, steps, spike=SPIKE):
    for step in steps:
        x = np.random.default_rng([step, comm.rank]).standard_normal((32, 48), np.float32)
        factor = spike if step in BAD and comm.rank == comm.size - 1 else 1
        model.train_on_batch(x, x, np.full(32, factor, np.float32))
    return model


def clipping(*how):
    return [train(make(*how, global_clipnorm=0.5), range(STEPS))]


def accumulation(*how):
    return [train(make(*how, global_clipnorm=0.5, gradient_accumulation_steps=2), range(2 * STEPS))]


def two_models(*how):
    models = [make(*how, seed, global_clipnorm=0.5) for seed in (0, 1)]
    for step in range(STEPS):
        train(models[0], [step]), train(models[1], [STEPS + step])
    return models


def loss_scaling(*how):
    model = train(make(*how, scales=True), range(STEPS), np.inf)
    assert int(model.optimizer.inner_optimizer.iterations) == STEPS - len(BAD)
    return [model]


def unused_parameters(*how):
    model = make(*how, global_clipnorm=0.5)
    # Gradients share a direction, as real ones do. Two bits leave at least a quarter of pure noise as their error.
    common = [np.random.default_rng(99).standard_normal(w.shape, "f4") for w in model.weights]
    for step in range(STEPS):
        numbers, before = np.random.default_rng([step, comm.rank]), model.get_weights()[0]
        size = (SPIKE if step in BAD else 1) / 200
        gradients = [keras.ops.cast(size * (x + numbers.standard_normal(x.shape, "f4")), how[1]) for x in common]
        is_used = step % 3 == 0 or step == 1
        model.optimizer.apply([gradients[0] if is_used else None, *gradients[1:]], model.weights)
        assert np.array_equal(before, model.get_weights()[0]) != is_used
    return [model]


def resuming(*how):
    whole, resumed, path = make(*how, scales=True), make(*how, 1, scales=True), FOLDER / f"{comm.rank}.weights.h5"
    train(whole, range(3), np.inf).save_weights(path)
    resumed.load_weights(path)
    assert_array_equal(*(weights_of(train(model, range(3, STEPS), np.inf)) for model in (whole, resumed)))
    return [whole]


LOOPS, DTYPES = (clipping, accumulation, two_models, loss_scaling, unused_parameters, resuming), ("float32", "bfloat16")
in_turns = zip(LOOPS, itertools.cycle(TOLERANCES), itertools.cycle(DTYPES), strict=False)
for loop, codec, dtype in in_turns if IS_QUICK else itertools.product(LOOPS, TOLERANCES, DTYPES):
    for dense, model in zip(loop(None, dtype), loop(codec, dtype), strict=True):
        wanted, came = (weights_of(each) - each.first for each in (dense, model))
        assert all(np.array_equal(each, came) for each in comm.allgather_object(came)), "the ranks differ"
        distance = np.linalg.norm(came - wanted) / np.linalg.norm(wanted)
        assert 0 < distance < TOLERANCES[codec] + 0.03 * (dtype == "bfloat16"), (loop, codec, dtype, distance)
comm.barrier()
