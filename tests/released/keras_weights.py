"""The samples that need Keras 3, on any backend: `pycoll run -n 2 keras_weights.py write|read RELEASE...`.

Each rank saves its weights in the middle of an epoch. They are whole if they load without a warning, and further steps
end where those of the saving run did, or near there if it had an older training rule.
"""

import sys
import warnings
from pathlib import Path
from typing import Any
from unittest import mock

import keras
import numpy as np

import pycoll
from pycoll.training.gradients.auto import auto_codec

BEFORE, AFTER = range(5), range(5, 9)
#: Each has the arguments of the optimizer, and those of its wrapper.
TRAININGS = {
    "int4": ({}, {"codec": "int4"}),
    "powersgd": ({}, {"codec": pycoll.PowerSGD(2)}),
    "error-reset": ({}, {"error_reset": True}),
    "accumulated": ({"gradient_accumulation_steps": 3}, {"codec": "int8"}),
    "auto-elias": ({}, {"codec": "auto"}),
    "elias": ({}, {"codec": "elias:2"}),
}
LACKS = {
    "e1402a0": {"auto-elias", "elias", "federation"},
    "3037211": {"elias", "federation"},
    "f6b2a94": {"federation"},
    "feedback-3": {*TRAININGS, "federation"} - {"elias"},
}
OLDER_RULE = {("3037211", "auto-elias"): 0.57}  # As in workloads.py: 0.547, 0.598.


def numbers(seed: int) -> np.ndarray:
    return ((np.arange(1, 1025) * (7919 + 104729 * seed) % 65537) / 32768 - 1).astype(np.float32).reshape(32, 32)


class Model(keras.Model):
    """Has no matrix product, whose rounding depends on the machine."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = self.add_weight(shape=(32, 32), initializer="zeros", name="weight")

    def call(self, x: Any) -> Any:
        return x + self.weight


def build(name: str) -> Model:
    model, (own, options) = Model(), TRAININGS[name]
    model(numbers(0)[None])
    optimizer = pycoll.DistributedOptimizer(keras.optimizers.SGD(32.0, momentum=0.5, **own), **options)
    model.compile(optimizer, "mse", jit_compile=False)
    optimizer.build(model.trainable_variables)
    return model


def fit(model: Model, rank: int, steps: range, *callbacks: Any) -> np.ndarray:
    y = np.stack([numbers(10 + 2 * step + rank) for step in steps])
    model.fit(0 * y, y, batch_size=1, shuffle=False, verbose=0, callbacks=[pycoll.keras.SyncCallback(), *callbacks])
    return model.get_weights()[0].ravel()[::4]


def after(name: str) -> range:
    """A resumed "auto" chooses anew after its first step."""
    return AFTER[:1] if name == "auto-elias" else AFTER


def write(folder: Path, name: str, rank: int) -> None:
    folder.mkdir(exist_ok=True)
    file = str(folder / f"{name}-{rank}.weights.h5")
    save = keras.callbacks.ModelCheckpoint(file, save_weights_only=True, save_freq=len(BEFORE))
    with mock.patch.object(auto_codec, "choose", return_value=auto_codec.Choice("elias:2")):
        later = fit(build(name), rank, range(after(name).stop), save)
    if rank == 0:
        np.save(folder / f"{name}.npy", later)


def read(folder: Path, name: str, rank: int) -> None:
    model = build(name)
    model.load_weights(folder / f"{name}-{rank}.weights.h5")
    start, wanted = model.get_weights()[0].ravel()[::4], np.load(folder / f"{name}.npy")
    later = fit(model, rank, after(name))
    if share := OLDER_RULE.get((folder.parent.name, name)):
        assert np.linalg.norm(later - wanted) <= share * np.linalg.norm(start - wanted), name
    else:
        np.testing.assert_allclose(later, wanted, 1e-5, 1e-6, err_msg=name)


def federate(folder: Path, action: str, comm: pycoll.Communicator) -> None:
    """Its state is flat, so it depends on the order in which KerasClients lists weights and statistics."""
    layers = [keras.layers.Dense(4), keras.layers.BatchNormalization(), keras.layers.Dense(4)]
    model = keras.Sequential([keras.Input((4,)), *layers])
    model.set_weights([abs(numbers(i).ravel()[: x.size]).reshape(x.shape) for i, x in enumerate(model.get_weights())])
    model.compile(keras.optimizers.SGD(0.1), "mse", jit_compile=False)
    data = [(numbers(20 + client)[:, :4], numbers(30 + client)[:, :4]) for client in range(2)]
    federation = pycoll.federated.Federation(pycoll.federated.KerasClients(model, data, batch=32), comm=comm)
    state, later = folder / f"federation-{comm.rank}.npz", folder / "federation.npy"
    if action == "write":
        federation.run(len(BEFORE))
        federation.save(state)
    else:
        assert federation.load(state) == len(BEFORE)
    federation.run(len(AFTER))
    if action == "read":
        np.testing.assert_allclose(federation.parameters, np.load(later), 1e-5, 1e-5)
    elif comm.rank == 0:
        np.save(later, federation.parameters)


if __name__ == "__main__":
    warnings.simplefilter("error", RuntimeWarning)
    for release in sys.argv[2:]:
        for training in (name for name in TRAININGS if name not in LACKS.get(Path(release).name, ())):
            {"write": write, "read": read}[sys.argv[1]](Path(release, "keras"), training, pycoll.init().rank)
        if "federation" not in LACKS.get(Path(release).name, ()):
            federate(Path(release, "keras"), sys.argv[1], pycoll.init())
