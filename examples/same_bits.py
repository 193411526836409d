"""Trains to the same bits on 1, 2, 4 and 8 ranks, with invariant sums.

    PYCOLL_INVARIANT=1 pycoll run -n 4 examples/same_bits.py

Every batch has eight parts. A rank adds the gradients of its parts by the tree that pycoll continues over the ranks.
"""

import hashlib

import numpy as np
from sklearn.datasets import load_digits

import pycoll

PARTS, STEPS = 8, 60


def tree_sum(parts: list[np.ndarray]) -> np.ndarray:
    half = len(parts) // 2
    return tree_sum(parts[:half]) + tree_sum(parts[half:]) if half else parts[0]


def gradient(weights: np.ndarray, images: np.ndarray, labels: np.ndarray) -> np.ndarray:
    """Of softmax regression. einsum, unlike BLAS, adds in one order however many threads there are."""
    logits = np.einsum("ni,ic->nc", images, weights)
    odds = np.exp(logits - logits.max(axis=1, keepdims=True))
    errors = odds / odds.sum(axis=1, keepdims=True) - np.eye(10, dtype=np.float32)[labels]
    return np.einsum("ni,nc->ic", images, errors) / np.float32(len(images))


def main() -> None:
    comm = pycoll.init()
    if PARTS % comm.size:
        raise SystemExit(f"there are {comm.size} ranks, wanted 1, 2, 4 or 8")
    images, labels = load_digits(return_X_y=True)
    images, weights = (images / 16).astype(np.float32), np.zeros((64, 10), np.float32)
    random = np.random.default_rng(0)
    for _ in range(STEPS):
        own = np.split(random.integers(len(images), size=(PARTS, 16)), comm.size)[comm.rank]
        total = comm.allreduce(tree_sum([gradient(weights, images[part], labels[part]) for part in own]))
        weights -= total / np.float32(PARTS)
    if comm.rank == 0:
        accuracy = ((images @ weights).argmax(axis=1) == labels).mean()
        print(
            f"{comm.size} ranks: accuracy {accuracy:.1%}, weights {hashlib.sha256(weights.tobytes()).hexdigest()[:16]}"
        )


if __name__ == "__main__":
    main()
