"""Drawn Keras programs on uneven shares, each beside one process on all the data.

    KERAS_BACKEND=jax pycoll run -n 3 tests/keras_tests/differential.py FOLDER FIRST COUNT

A seed determines the model, the optimizer, the metrics, the callbacks and the shares. The one process joins the
ranks' batches of that step. Weights, predictions, history, evaluation and saved files must agree within rounding.
Programs leave out what docs/reference/keras.md lists as different: BatchNorm, dropout, and a stop within an epoch.
"""

import csv
import faulthandler
import random
import sys
import warnings
from pathlib import Path

import keras
import numpy as np
from keras import callbacks, layers, metrics, optimizers

import pycoll
from pycoll.keras import SyncCallback

comm = pycoll.init()
# float32 rounds to 6e-8. Twelve steps of an adaptive optimizer can magnify that where a gradient is nearly zero.
CLOSE = {"rtol": 2e-3, "atol": 2e-4}
OPTIMIZERS = {
    "sgd": lambda **more: optimizers.SGD(0.1, **more),
    "momentum": lambda **more: optimizers.SGD(0.05, momentum=0.9, **more),
    "adamw": lambda **more: optimizers.AdamW(0.02, epsilon=1e-3, **more),
    "rmsprop": lambda **more: optimizers.RMSprop(0.01, epsilon=1e-3, **more),
}
OPTIONS = ({}, {}, {"use_ema": True, "ema_momentum": 0.7}, {"gradient_accumulation_steps": 2}, {"weight_decay": 0.1})
METRICS = ("TruePositives", "Precision", "Recall", "BinaryAccuracy", "MeanAbsoluteError", "R2Score", "AUC", "F1Score")


class Program:
    def __init__(self, seed):
        dice, self.seed = random.Random(seed), seed
        self.first = dice.choice(["dense", "embedding", "normalization", "conv", "frozen"])
        self.optimizer, self.options = dice.choice(list(OPTIMIZERS)), dice.choice(OPTIONS)
        if dice.random() < 0.25:
            self.options = self.options | {"global_clipnorm": 0.2}
        self.metrics = dice.sample(METRICS, dice.randint(0, 3))
        self.callbacks = dice.sample(["checkpoint", "best", "csv", "stop", "schedule", "backup"], dice.randint(0, 3))
        self.batch, self.epochs = dice.choice([4, 8]), dice.randint(1, 3)
        self.sizes = [dice.choice([2 * self.batch, dice.randint(1, 4 * self.batch)]) for _ in range(comm.size)]
        self.test_sizes = [dice.randint(3, 12) for _ in range(comm.size)]
        self.validates, self.is_weighted, self.is_stream = (dice.random() < share for share in (0.6, 0.3, 0.25))

    def share(self, rank, sizes):
        """Each rank has another distribution."""
        draw = np.random.default_rng([self.seed, rank, sizes is self.sizes])
        x = draw.normal(rank / 2, 1, (sizes[rank], 4)).astype("f4")
        y = (x[:, :1] + draw.normal(size=(len(x), 1)) > 0.5).astype("f4")
        x = (abs(x) * 4).astype("i4") % 12 if self.first == "embedding" else x
        return (x, y, draw.uniform(0.5, 2, len(x)).astype("f4"))[: 2 + self.is_weighted]

    def model(self, optimizer, seed):
        keras.utils.set_random_seed(seed)
        first = {
            "dense": lambda: [layers.Dense(6, "tanh", kernel_regularizer="l2"), layers.LayerNormalization()],
            "embedding": lambda: [layers.Embedding(12, 3), layers.Flatten()],
            "normalization": lambda: [layers.Normalization()],
            "conv": lambda: [layers.Reshape((4, 1)), layers.Conv1D(3, 2, activation="tanh"), layers.Flatten()],
            "frozen": lambda: [layers.Dense(6, "tanh", trainable=False)],
        }[self.first]()
        if self.first == "normalization":
            first[0].adapt(np.random.default_rng(seed).normal(1, 2, (16, 4)).astype("f4"))
        dtype = "int32" if self.first == "embedding" else "float32"
        model = keras.Sequential([keras.Input((4,), dtype=dtype), *first, layers.Dense(1, "sigmoid")])
        chosen = [
            getattr(metrics, name)(name=name, **({"threshold": 0.5} if name == "F1Score" else {}))
            for name in self.metrics
        ]
        model.compile(optimizer, "binary_crossentropy", metrics=chosen)
        return model

    def train(self, ranks, folder):
        """On the data of these ranks."""
        is_alone = len(ranks) > 1
        optimizer = OPTIMIZERS[self.optimizer](**self.options)
        model = self.model(optimizer, 0) if is_alone else self.model(pycoll.DistributedOptimizer(optimizer), comm.rank)
        if is_alone and keras.backend.backend() == "tensorflow":  # It would clip and square repeated rows one by one.
            apply, dense = optimizer.apply, sys.modules["tensorflow"].convert_to_tensor
            optimizer.apply = lambda gradients, variables: apply(list(map(dense, gradients)), variables)
        shares = [self.share(rank, self.sizes) for rank in ranks]
        starts = range(0, max(len(share[0]) for share in shares), self.batch)
        batches = [joined([[x[at : at + self.batch] for x in share] for share in shares]) for at in starts]
        test = joined([self.share(rank, self.test_sizes) for rank in ranks])
        made = {
            "checkpoint": lambda: callbacks.ModelCheckpoint(f"{folder}/{{epoch}}.keras"),
            "best": lambda: callbacks.ModelCheckpoint(f"{folder}/best.weights.h5", "loss", 0, True, True),
            "csv": lambda: callbacks.CSVLogger(f"{folder}/log.csv", append=True),
            "stop": lambda: callbacks.EarlyStopping("loss", min_delta=9, restore_best_weights=True),
            "schedule": lambda: callbacks.LearningRateScheduler(lambda _, rate: rate / 2),
            "backup": lambda: callbacks.BackupAndRestore(f"{folder}/backup"),
        }
        folder.mkdir(parents=True, exist_ok=True)
        own = [made[name]() for name in self.callbacks if name != "stop" or ranks[-1] == comm.size - 1]
        sync = [] if is_alone else [SyncCallback()]
        history = model.fit(
            (stream_of if self.is_stream else Batches)(batches),
            epochs=self.epochs,
            shuffle=False,
            verbose=0,
            validation_data=test if self.validates else None,
            callbacks=sync + own,
        ).history
        weights = test[2] if self.is_weighted else None
        results = model.evaluate(*test[:2], sample_weight=weights, verbose=0, return_dict=True, callbacks=sync)
        found = {f"history {name}": values for name, values in history.items()}
        if self.validates and keras.backend.backend() == "torch":  # Keras overwrites it with the validation's count.
            found.pop("history TruePositives", None)
        found |= {f"evaluation {name}": value for name, value in results.items()}
        found |= {f"weight {i}": x for i, x in enumerate(model.get_weights())}
        found["predictions"] = model(self.share(0, self.test_sizes)[0])
        for file in sorted(folder.iterdir()) if ranks[-1] == comm.size - 1 else ():
            found |= self.contents(file)
        return {name: np.array(keras.tree.map_structure(keras.ops.convert_to_numpy, x)) for name, x in found.items()}

    def contents(self, file):
        if file.suffix == ".csv":
            rows = list(csv.DictReader(file.read_text().splitlines()))
            return {"log.csv": [[float(row[column]) for column in ("epoch", "loss")] for row in rows]}
        if file.suffix == ".keras":
            model = keras.saving.load_model(file)
        else:
            (model := self.model(None, 0)).load_weights(file)
        return {f"{file.name} {i}": x for i, x in enumerate(model.get_weights())}


def joined(parts):
    return tuple(map(np.concatenate, zip(*parts, strict=True)))


class Batches(keras.utils.PyDataset):
    def __init__(self, batches):
        super().__init__()
        self.batches = batches

    def __len__(self):
        return len(self.batches)

    def __getitem__(self, index):
        return self.batches[index]


def stream_of(batches):
    """The same batches, but their number is unknown."""
    import tensorflow as tf

    specs = tuple(tf.TensorSpec((None, *x.shape[1:]), x.dtype) for x in batches[0])
    return tf.data.Dataset.from_generator(lambda: iter(batches), output_signature=specs)


def differences(got, wanted):
    if lacking := got.keys() - wanted.keys() or (comm.rank == comm.size - 1 and wanted.keys() - got.keys()):
        return [f"only one side has {sorted(lacking)}"]
    return [
        f"{name} is {x.tolist()}, wanted {wanted[name].tolist()}"
        for name, x in got.items()
        if x.shape != wanted[name].shape or not np.allclose(x, wanted[name], equal_nan=True, **CLOSE)
    ]


def main(folder, first, count):
    warnings.filterwarnings("ignore", ".*(adapted|Skipping variable|Your input ran out|jit_compile)")
    programs, failed = [Program(seed) for seed in range(first, first + count)], 0
    for start in range(0, count, comm.size):  # The ranks take turns at being the one process.
        faulthandler.dump_traceback_later(comm.timeout * 1.5, exit=True)
        some = programs[start : start + comm.size]
        own = some[comm.rank] if comm.rank < len(some) else None
        references = comm.allgather_object(own and own.train(range(comm.size), folder / f"{own.seed}-alone"))
        for program, wanted in zip(some, references, strict=False):
            wrong = differences(program.train([comm.rank], folder / str(program.seed)), wanted)
            if wrong:
                print(f"rank {comm.rank}: {vars(program)}: {wrong[0][:600]}", flush=True)
            failed += any(comm.allgather_object(bool(wrong)))
    if comm.rank == 0:
        print(f"{keras.backend.backend()}, {comm.size} ranks: {count - failed} of {count} programs agree")
    return failed


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])) > 0)
