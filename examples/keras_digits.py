"""Trains a Keras classifier on scikit-learn's handwritten digits over ranks, on any of Keras's backends.

KERAS_BACKEND=jax pycoll run -n 2 examples/keras_digits.py
KERAS_BACKEND=tensorflow pycoll run -n 2 examples/keras_digits.py --codec int8
"""

import argparse
from typing import Any

import keras
from sklearn.datasets import load_digits
from sklearn.model_selection import train_test_split

import pycoll


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--epochs", type=int, default=12)
    parser.add_argument("--codec", help='for example "int8" or "auto"')
    args = parser.parse_args()
    comm = pycoll.init()

    images, labels = load_digits(return_X_y=True)
    images = images.reshape(-1, 8, 8, 1).astype("float32") / 16
    x, x_test, y, y_test = train_test_split(images, labels, test_size=0.2, stratify=labels, random_state=0)

    def share(array: Any) -> Any:  # All ranks need the same number of batches.
        return array[comm.rank :: comm.size][: len(array) // comm.size]

    keras.utils.set_random_seed(comm.rank)
    model = keras.Sequential(
        [
            keras.Input((8, 8, 1)),
            keras.layers.Conv2D(16, 3, activation="relu"),
            keras.layers.BatchNormalization(momentum=0.9),
            keras.layers.Flatten(),
            keras.layers.Dense(10, activation="softmax"),
        ]
    )
    optimizer = pycoll.DistributedOptimizer(keras.optimizers.Adam(0.003), codec=args.codec)
    model.compile(optimizer, "sparse_categorical_crossentropy", metrics=["accuracy"])
    history = model.fit(
        share(x),
        share(y),
        epochs=args.epochs,
        validation_data=(share(x_test), share(y_test)),
        callbacks=[pycoll.keras.SyncCallback(), keras.callbacks.EarlyStopping(patience=3)],
        verbose=2 if comm.rank == 0 else 0,
    ).history
    if comm.rank == 0:
        print(f"{keras.backend.backend()}, {comm.size} ranks: test accuracy {history['val_accuracy'][-1]:.1%}")


if __name__ == "__main__":
    main()
