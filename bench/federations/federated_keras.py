"""A round of 600 simulated Keras clients with 100 Fashion-MNIST images each, beside one fit() of the same 60,000.

    KERAS_BACKEND=tensorflow .venv-keras/bin/python bench/run.py federated_keras --json out/federated-keras.json

Both train the same dense network with the same batch, in turns and in one process. The first turn compiles, and does
not count. The images are those of Debian's dataset-fashion-mnist.

{"schema": "pycoll-federated-keras/1", "environment", "settings", "results": {"fit", "round", "accuracy"}}, in seconds.
"""

import gzip
import statistics
import time
from pathlib import Path
from typing import Any

import numpy as np
from harness.command import parser_with_json
from harness.document import save, settings_of
from harness.targets import Targets

from pycoll import federated

FOLDER = Path("/usr/share/datasets/fashion-mnist")


def images(part: str) -> tuple[np.ndarray, np.ndarray]:
    def read(name: str, header: int) -> np.ndarray:
        return np.frombuffer(gzip.decompress((FOLDER / f"{part}-{name}-ubyte.gz").read_bytes()), np.uint8, -1, header)

    return read("images-idx3", 16).reshape(-1, 784).astype(np.float32) / 255, read("labels-idx1", 8).astype(np.int32)


def network(keras: Any) -> Any:
    keras.utils.set_random_seed(0)
    model = keras.Sequential([keras.Input([784]), keras.layers.Dense(200, "relu"), keras.layers.Dense(10, "softmax")])
    model.compile(keras.optimizers.SGD(0.1), "sparse_categorical_crossentropy", metrics=["accuracy"])
    return model


def main() -> None:
    parser, targets = parser_with_json(__doc__), Targets()
    parser.add_argument("--batch", type=int, default=20)
    parser.add_argument("--turns", type=int, default=3)
    args = parser.parse_args()
    import keras

    (x, y), plain = images("train"), network(keras)
    data = [{"x": x[i : i + 100], "y": y[i : i + 100]} for i in range(0, len(x), 100)]
    clients = federated.KerasClients(network(keras), data, test=images("t10k"), batch=args.batch)
    federation = federated.Federation(clients, federated.Method(evaluate_every=1))
    fits, reports = [], []
    for _ in range(1 + args.turns):
        begin = time.perf_counter()
        plain.fit(x, y, args.batch, verbose=0)
        fits.append(time.perf_counter() - begin)
        reports += federation.run(1)
    fit, round = statistics.median(fits[1:]), statistics.median(report.seconds for report in reports[1:])
    accuracy = reports[-1].metrics["accuracy"]
    print(f"{keras.backend.backend()}: fit {fit:.2f} s, round {round:.2f} s, test accuracy {accuracy:.1%}")
    targets.check("a round over one fit", round / fit, most=3)
    targets.check("the test accuracy", accuracy, least=0.5)
    environment = {"keras": keras.__version__, "backend": keras.backend.backend()}
    results = {"fit": fit, "round": round, "accuracy": accuracy}
    save(args.json, "pycoll-federated-keras/1", environment, settings=settings_of(args), results=results)
    targets.exit()
