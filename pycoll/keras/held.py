"""The layers and optimizers that a model holds, and what of them cannot be as in one process."""

from __future__ import annotations

import pickle
import warnings
import zlib
from collections.abc import Iterator
from typing import Any

import keras

from ..base.logger import level_of_program
from ..comm import Communicator


def held_by(thing: Any, path: str, seen: set[int]) -> Iterator[tuple[str, Any]]:
    """Each layer and optimizer once, with its path, also within lists and dicts. Keras has no public way to them."""
    is_layer = isinstance(thing, keras.Layer)
    if id(thing) in seen or not (is_layer or isinstance(thing, (keras.Optimizer, list, tuple, dict))):
        return
    seen.add(id(thing))
    if is_layer or isinstance(thing, keras.Optimizer):
        yield path, thing
    if not isinstance(thing, keras.Optimizer):
        items = vars(thing).items() if is_layer else thing.items() if isinstance(thing, dict) else enumerate(thing)
        for name, each in sorted(items, key=lambda item: str(item[0]).startswith("_")):  # Public names make the paths.
            yield from held_by(each, f"{path}.{name}", seen)


def warn(sentence: str) -> None:
    warnings.warn(f"SyncCallback: {sentence}", RuntimeWarning, level_of_program())


def report_layers(comm: Communicator, layers: list[Any], *, is_resumed: bool) -> None:
    """Warns of synchronized BatchNorm, and of layers that the ranks have adapted to different data. Collective."""
    adapted = [layer for layer in layers if hasattr(layer, "adapt")]
    every = comm.allgather_object([zlib.crc32(pickle.dumps(_adapted_state(layer))) for layer in adapted])
    for layer, checksums in zip(adapted, zip(*every, strict=False), strict=False):
        is_normalization = isinstance(layer, keras.layers.Normalization)
        if len(set(checksums)) > 1 and not (is_normalization and is_resumed):
            result = "all take rank 0's statistics" if is_normalization else "they compute different functions"
            warn(f"the ranks have adapted {layer.name} to different data, so {result}; adapt it to the same on all")
    for layer in layers:
        if isinstance(layer, keras.layers.BatchNormalization) and layer.synchronized:
            warn(f"{layer.name} has synchronized=True, but each rank normalizes by its own batch")


def _adapted_state(layer: Any) -> Any:
    words = list(map(str, layer.get_vocabulary())) if hasattr(layer, "get_vocabulary") else None
    return words, repr(getattr(layer, "bin_boundaries", None)), [x.tobytes() for x in layer.get_weights()]
