"""A rank of bench/run.py keras_steps: `keras_step.py RUNS STEPS HOW...`. Rank 0 prints a JSON line for each run."""

import importlib
import json
import os
import statistics
import sys
import time
from contextlib import nullcontext
from typing import Any

import numpy as np
import tensorflow as tf

import pycoll

WIDTH, BATCH, INPUTS = 2048, 32, 32


def data(seed: int, count: int) -> tuple[np.ndarray, np.ndarray]:
    """A fixed function of random inputs, with noise."""
    random, teacher = np.random.default_rng(seed), np.random.default_rng(99).normal(size=(INPUTS, 1)) / INPUTS**0.5
    x = random.normal(size=(count, INPUTS))
    return x.astype("f4"), (np.tanh(x @ teacher) + 0.1 * random.normal(size=(count, 1))).astype("f4")


def run(how: str, steps: int, comm: pycoll.Communicator, strategy: Any) -> dict[str, Any]:
    keras = __import__("tf_keras" if strategy else "keras")
    stamps: list[float] = []

    def note(_: int, logs: dict[str, Any]) -> None:
        float(logs["loss"])  # It waits for the step.
        stamps.append(time.perf_counter())

    with strategy.scope() if strategy else nullcontext():
        keras.utils.set_random_seed(0)
        hidden = [keras.layers.Dense(WIDTH, "tanh") for _ in range(3)]
        model = keras.Sequential([keras.Input((INPUTS,)), *hidden, keras.layers.Dense(1)])
        optimizer = keras.optimizers.SGD(0.02)
        if how in ("dense", "callback", "auto"):
            optimizer = pycoll.DistributedOptimizer(optimizer, codec="auto" if how == "auto" else None)
        model.compile(optimizer, "mse", jit_compile=False)
    batch = BATCH * (comm.size if strategy else 1)  # The strategy takes the global batch.
    clock = keras.callbacks.LambdaCallback(on_train_batch_end=note)
    callbacks = [importlib.import_module("pycoll.keras").SyncCallback()] if how == "callback" else []
    comm.barrier()
    model.fit(
        *data(comm.rank, steps * batch), batch_size=batch, shuffle=False, verbose=0, callbacks=[*callbacks, clock]
    )
    last = np.array(model.get_weights()[-2]).ravel()
    if how != "alone" and not (comm.allgather(last).reshape(comm.size, -1) == last).all():
        raise SystemExit(f"{how}: the ranks' weights differ")
    x, y = data(1000, 512)
    milliseconds = 1e3 * statistics.median(np.diff(stamps)[steps // 4 :])
    versions = f"Keras {keras.__version__}, TensorFlow {tf.__version__}"
    return {"how": how, "ms": milliseconds, "loss": float(np.mean((model(x) - y) ** 2)), "versions": versions}


def main() -> None:
    runs, steps, hows = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3:]
    comm, strategy = pycoll.init(), None
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, [cores[comm.rank % len(cores)]])
    if hows == ["strategy"]:
        workers = comm.allgather_object(f"{os.environ['WORKER_HOST']}:{2300 + comm.rank}")
        os.environ["TF_CONFIG"] = json.dumps(
            {"cluster": {"worker": workers}, "task": {"type": "worker", "index": comm.rank}}
        )
        strategy = tf.distribute.MultiWorkerMirroredStrategy(tf.distribute.cluster_resolver.TFConfigClusterResolver())
    for how in hows * runs:
        result = run(how, steps, comm, strategy)
        if comm.rank == 0:
            print(json.dumps(result), flush=True)
    comm.barrier()


if __name__ == "__main__":
    main()
