"""A Keras classifier of handwritten digits, trained by four clients with non-IID data. It needs no torch.

    pycoll run -n 3 examples/federated_keras.py --save digits.keras

`pycoll federate serve` and `pycoll federate join` deploy the same script (docs/systems/federated-deployment.md).
"""

import argparse

import keras
from sklearn.datasets import load_digits

from pycoll import federated

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--target", type=float, default=0.95, help="the accuracy at which it stops (0.95)")
parser.add_argument("--save", metavar="FILE", help="where the server writes the model")
arguments = parser.parse_args()

images, y = load_digits(return_X_y=True)
x = images.astype("float32") / 16
parts = federated.partition.dirichlet(y, clients=4, alpha=0.5)
data = [(x[part[part % 5 > 0]], y[part[part % 5 > 0]]) for part in parts]
test = [(x[part[part % 5 == 0]], y[part[part % 5 == 0]]) for part in parts]

keras.utils.set_random_seed(0)
model = keras.Sequential([keras.Input([64]), keras.layers.Dense(64, "relu"), keras.layers.Dense(10, "softmax")])
model.compile(keras.optimizers.SGD(), "sparse_categorical_crossentropy", metrics=["accuracy"])
clients = federated.KerasClients(model, data, test=test, batch=16)
federation = federated.Federation(clients, federated.Method(evaluate_every=1))


def on_round(report):
    print(f"round {report.round}: accuracy {report.metrics['accuracy']:.1%}")
    if report.metrics["accuracy"] >= arguments.target:
        federation.stop()


federation.run(30, on_round, config=lambda round: {"lr": 0.3 * 0.97**round})
clients.assign(federation.parameters)
if federation.is_server and arguments.save:
    model.save(arguments.save)
