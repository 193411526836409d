"""A Keras model in a federation, which needs torch only as its backend. check_keras.py starts it."""

import sys

import keras
import numpy as np
import pytest
from workers.federated_ranks import Alone

import pycoll
from pycoll import federated

numbers = np.random.default_rng(0)
y = numbers.integers(4, size=1000)
x = (100 + 50 * (numbers.standard_normal((4, 16))[y] + numbers.standard_normal((1000, 16)))).astype("float32")
data, test = ([(x[part][i::4], y[part][i::4]) for i in range(4)] for part in (slice(800), slice(800, None)))


def build(**options):
    keras.utils.set_random_seed(0)
    layers = keras.layers
    norm = layers.BatchNormalization(momentum=0.8)
    model = keras.Sequential([keras.Input([16]), layers.Dense(40), norm, layers.Dropout(0.1), layers.Dense(4)])
    loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
    model.compile(keras.optimizers.Adam(0.01), loss, metrics=["accuracy"])
    return federated.KerasClients(model, data, test=test, batch=50, **options)


def train(clients, comm):
    method = federated.Method(optimizer=federated.FedAvgM(1, 0.3), codec="int8", downlink="int8", evaluate_every=3)
    federation = federated.Federation(clients, method, comm)
    return federation.run(6, config=lambda round: {"lr": 0.02 * 0.9**round}), federation.parameters


had_torch = "torch" in sys.modules
comm, clients = pycoll.init(), build()
with pytest.raises(pycoll.InvalidArgument, match="only for torch"):
    pycoll.DistributedOptimizer(keras.optimizers.SGD(), codec="lowrank:0.5")
first = clients.parameters()
reports, parameters = train(clients, comm)
if comm.rank == 0:
    clients.assign(parameters)
    clients.model.save(path := f"{sys.argv[1]}/model.keras")
    saved = keras.saving.load_model(path).evaluate(x[800:], y[800:], verbose=0, return_dict=True)
    assert saved == pytest.approx(reports[-1].metrics, abs=1e-4) and saved["accuracy"] > 0.9, (saved, reports[-1])
    # Neither the optimizer's state nor Dropout's passes from one client to the next.
    clients.assign(first)
    assert np.array_equal(train(clients, Alone())[1], parameters)

    assert had_torch or "torch" not in sys.modules

    private = federated.Method(privacy=federated.Local(1.0, 1.0))
    for words, call in {
        "BatchNormalization": lambda: federated.Federation(clients, private, Alone()),
        "compiled": lambda: federated.KerasClients(keras.Sequential([keras.layers.Dense(1)]), data),
        "equally long": lambda: federated.KerasClients(clients.model, [(x, y[:5])]).samples(0),
        "got parameters": lambda: clients.assign(first[1:]),
    }.items():
        with pytest.raises(pycoll.InvalidArgument, match=words):
            call()

    class Remembering(keras.layers.Layer):
        def build(self, shape):
            self.mean = self.add_weight((), "zeros", trainable=False, name="mean")

        def call(self, inputs, training=False):
            if training:
                self.mean.assign(keras.ops.mean(inputs))
            return inputs - self.mean

    # A weight that training changes is averaged or refused, and a state without it still loads.
    model = keras.Sequential([keras.Input([16]), Remembering(), keras.layers.Dense(1)])
    model.compile(keras.optimizers.SGD(1e-6), "mse")
    plain = federated.Federation(federated.KerasClients(model, data[:2], batch=200), comm=Alone())
    with pytest.raises(pycoll.InvalidArgument, match=r"buffers=\{'\*/mean': 'average'"):
        plain.run(1)
    assert float(keras.ops.convert_to_numpy(model.layers[0].mean)) == 0
    whole = federated.KerasClients(model, data[:2], batch=200, buffers={"*/mean": "average"})
    federation = federated.Federation(whole, comm=Alone())
    federation.load_state_dict(plain.state_dict())
    federation.run(1)
    assert federation.parameters[-1] == pytest.approx(np.mean([inputs for inputs, _ in data[:2]]), rel=1e-5)

    model = keras.Sequential([keras.Input([16]), keras.layers.Dense(2, trainable=False), keras.layers.Dense(1)])
    model.compile(keras.optimizers.SGD(1e-6), "mse")
    federation = federated.Federation(federated.KerasClients(model, data[:2]), comm=Alone())
    model.trainable = True
    with pytest.raises(pycoll.InvalidArgument, match="has become trainable"):
        federation.run(1)
    print("federated")

if comm.rank == 0 and keras.backend.backend() == "torch":
    import torch

    model = keras.Sequential([keras.Input([16]), keras.layers.Dense(40, "relu"), keras.layers.Dense(4)])
    model.compile(keras.optimizers.SGD(0.05), clients.model.loss, metrics=["accuracy"])
    twin = torch.nn.Sequential(torch.nn.Linear(16, 40), torch.nn.ReLU(), torch.nn.Linear(40, 4))
    for ours, theirs in zip(model.get_weights(), twin.parameters(), strict=True):
        theirs.data.copy_(torch.from_numpy(ours.T))
    arrays = [[(inputs / 50 - 2, targets) for inputs, targets in part] for part in (data, test)]
    tensors = [[tuple(map(torch.from_numpy, pair)) for pair in part] for part in arrays]
    both = (
        federated.KerasClients(model, arrays[0], test=arrays[1]),
        federated.TorchClients(twin, torch.nn.functional.cross_entropy, tensors[0], test=tensors[1], lr=0.05),
    )
    ours, theirs = (federated.Federation(each, federated.Method(evaluate_every=3), Alone()).run(3)[-1] for each in both)
    assert ours.metrics == pytest.approx(theirs.metrics, abs=1e-4) and ours.metrics["accuracy"] > 0.9, (ours, theirs)
    print("Keras and torch:", ours.metrics, theirs.metrics)
