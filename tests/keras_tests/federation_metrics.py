"""What a Keras federation reports is what its saved model has. check_keras.py starts it on three ranks."""

import logging
import re
import sys

import keras
import numpy as np
import pytest
from keras import layers, metrics
from workers.federated_ranks import Alone

import pycoll
from pycoll import federated
from pycoll.federated import Federation, KerasClients, Method

comm, warnings, handler = pycoll.init(), [], logging.Handler(logging.WARNING)
handler.emit = lambda record: warnings.append(record.getMessage())
logging.getLogger("pycoll").addHandler(handler)

# The clients differ in size and in their weights, and the last two have no positive case.
numbers = np.random.default_rng(0)
y = ((np.arange(600) % 3 == 0) & (np.arange(600) < 330)).astype("float32")[:, None]
x = numbers.standard_normal((600, 4)) + 1.5 * y + 3
weights = np.linspace(0.2, 3, 600, dtype="float32")
PARTS = [slice(*ends) for ends in ((0, 30), (30, 330), (330, 380), (380, 600))]


def binary(**options):
    model = keras.Sequential([keras.Input([4]), layers.Dense(1, "sigmoid")])
    model.compile(keras.optimizers.SGD(0.1), "binary_crossentropy", **options)
    return model


def no_means():
    given = [metrics.AUC(name="auc"), metrics.Recall(0.2, name="recall"), metrics.RootMeanSquaredError(), "accuracy"]
    given += [metrics.F1Score("micro", 0.2, name="f1"), metrics.R2Score(), metrics.TruePositives(0.2, name="hits")]
    return binary(metrics=given, weighted_metrics=["accuracy", metrics.AUC(name="weighted_auc")]), (x, y, weights)


def transfer():
    """The loaded base's frozen layer has the name of the head's."""
    inputs = keras.Input([4])
    base = keras.Model(inputs, layers.BatchNormalization(name="norm")(layers.Dense(8)(inputs)))
    base.save(path := f"{sys.argv[1]}/base{comm.rank}.keras")
    base = keras.saving.load_model(path)
    base.trainable, inputs = False, keras.Input([4])
    head = layers.BatchNormalization(name="norm", momentum=0.5)(base(inputs))
    model = keras.Model(inputs, layers.Dense(1, "sigmoid")(head))
    model.compile(keras.optimizers.SGD(0.1), "binary_crossentropy", metrics=[metrics.AUC(name="auc")])
    return model, (x, y)


def two_outputs():
    inputs = keras.Input([4])
    model = keras.Model(inputs, {name: layers.Dense(1, "sigmoid", name=name)(inputs) for name in ("ill", "well")})
    given = {"ill": [metrics.AUC(name="auc")], "well": [metrics.Precision(name="precision"), "accuracy"]}
    model.compile(keras.optimizers.SGD(0.1), dict.fromkeys(given, "binary_crossentropy"), metrics=given)
    return model, (x, {"ill": y, "well": 1 - y})


def prices():
    """R2Score has some variables before its first batch, and the sums of squares exceed a secure sum's range."""
    model = keras.Sequential([keras.Input([4]), layers.Dense(1)])
    model.compile(keras.optimizers.SGD(0.1), "mae", metrics=[metrics.R2Score(), metrics.RootMeanSquaredError()])
    return model, (x, 30_000 * (x[:, :1] - 3))


class Subclassed(keras.Model):
    def __init__(self):
        super().__init__()
        self.dense = layers.Dense(1, "sigmoid")

    def call(self, inputs):
        return self.dense(inputs)


def subclassed():
    model = Subclassed()
    model(np.zeros((1, 4), "float32"))
    model.compile(keras.optimizers.SGD(0.1), "binary_crossentropy", metrics=[metrics.F1Score("micro", 0.2, name="f1")])
    return model, (x, y)


def clients_of(make, **options):
    keras.utils.set_random_seed(0)
    model, arrays = make()
    parts = (keras.tree.map_structure(lambda array, part=part: array[part], arrays) for part in PARTS)
    data = [dict(zip(("x", "y", "sample_weight"), part, strict=False)) for part in parts]
    return KerasClients(model, data, **{"test": data, "batch": 25} | options), arrays


def metrics_of(model, arrays):
    return model.evaluate(*arrays[:2], 600, 0, *arrays[2:], return_dict=True)


for make, method, is_central in [
    (no_means, Method(evaluate_every=2), False),
    (no_means, Method(evaluate_every=2, secure=federated.Secure()), False),
    (prices, Method(evaluate_every=2, secure=federated.Secure()), False),
    (transfer, Method(evaluate_every=2), False),
    (two_outputs, Method(evaluate_every=2), False),
    (subclassed, Method(evaluate_every=2), False),
    (no_means, Method(evaluate_every=2, privacy=federated.Central(1.0, 0.01)), True),
]:
    clients, arrays = clients_of(make, **{"test": (x, y, weights)} if is_central else {})
    federation = Federation(clients, method, comm)
    reports = federation.run(2)
    if comm.rank == 0:
        clients.assign(federation.parameters)
        wanted = metrics_of(clients.model, arrays)
        wanted = {name: value for name, value in wanted.items() if not name.endswith("_loss")}
        assert reports[-1].metrics == pytest.approx(wanted, 1e-5, 1e-4), (make, reports[-1].metrics, wanted)
        assert list(reports[-1].train_metrics) == ([] if method.secure or method.privacy else list(clients.metrics))
        assert not warnings, warnings

if comm.rank == 0:
    # With a rate of almost 0, the training's metrics are those of the first model.
    clients, arrays = clients_of(no_means, lr=1e-12, epochs=2)
    wanted = metrics_of(clients.model, arrays)
    assert Federation(clients, comm=Alone()).run(1)[0].train_metrics == pytest.approx(wanted, abs=1e-4)

    # The steps are those of fit(), also with a last short batch and an average of the weights.
    model, steps = binary(), 1 if keras.backend.backend() == "torch" else 3
    model.compile(keras.optimizers.SGD(0.1, 0.5, use_ema=True), "binary_crossentropy", steps_per_execution=steps)
    clients = KerasClients(model, [(x[:30], y[:30])], batch=7)
    first = clients.parameters()
    ours = clients.train(0, first, 0)
    model.fit = model.fit  # A model's own fit() is always called.
    assert np.array_equal(ours, clients.train(0, first, 0)) and not np.array_equal(ours, first)

    class Largest(keras.Metric):
        def __init__(self):
            super().__init__(name="largest")
            self.value = self.add_variable((), "zeros")

        def update_state(self, y_true, y_pred, sample_weight=None):
            self.value.assign(keras.ops.maximum(self.value, keras.ops.max(y_pred)))

        def result(self):
            return keras.ops.convert_to_tensor(self.value)

    for given, privacy, words in [
        (Largest(), None, "lacks 'largest', .* cannot be summed"),
        (metrics.AUC(name="auc"), federated.Central(1.0, 0.01), "lacks 'auc', .* privacy keeps"),
    ]:
        clients, _ = clients_of(lambda given=given: (binary(metrics=[given, "accuracy"]), (x, y)))
        report = Federation(clients, Method(evaluate_every=1, privacy=privacy), Alone()).run(2)[-1]
        assert list(report.metrics) == ["loss", "accuracy"] and len(warnings) == 1, warnings
        assert re.search(words, warnings.pop())

    local = Method(evaluate_every=1, privacy=federated.Local(1.0, 0.01))
    with pytest.raises(pycoll.InvalidArgument, match="wanted a central test set"):
        Federation(clients, local, Alone())
    report = Federation(clients_of(no_means, test=(x, y, weights))[0], local, Alone()).run(1)[0]
    assert report.metrics and not (report.client_metrics or report.train_metrics)

    # Release 0.6.0 left the head's 16 statistics out of this model's parameters.
    clients, _ = clients_of(transfer)
    federation = Federation(clients, Method(optimizer=federated.FedAvgM(1, 0.5)), Alone())
    federation.run(1)
    state = federation.state_dict()
    short = np.asarray(state["parameters"])[:-16]
    moments = {name: np.asarray(each)[:-16] for name, each in state["optimizer"].items()}
    federation.load_state_dict(state | {"parameters": short, "optimizer": moments})
    assert np.allclose(federation.parameters[:-16], short) and not federation.run(1)[0].void
    print("federated")
