"""Finds the layers and optimizers in a model, and checks for those that would not behave as in one process."""

import warnings
import zlib
from collections.abc import Iterator
from typing import Any

import keras

from ..base.logger import level_of_program
from ..comm import Communicator
from ..errors import InvalidArgument, MismatchError


def held_by(value: Any, path: str, seen: set[int]) -> Iterator[tuple[str, Any]]:
    """Yields (attribute path, object) once for each layer and optimizer in `value`, also within lists and dicts.

    Keras has no public API for this.
    """
    is_layer = isinstance(value, keras.Layer)
    if id(value) in seen or not (is_layer or isinstance(value, (keras.Optimizer, list, tuple, dict))):
        return
    seen.add(id(value))
    if is_layer or isinstance(value, keras.Optimizer):
        yield path, value
    if not isinstance(value, keras.Optimizer):
        items = vars(value).items() if is_layer else value.items() if isinstance(value, dict) else enumerate(value)
        for name, each in sorted(items, key=lambda item: str(item[0]).startswith("_")):  # Public names make the paths.
            yield from held_by(each, f"{path}.{name}", seen)


def warn(sentence: str) -> None:
    warnings.warn(f"SyncCallback: {sentence}", RuntimeWarning, level_of_program())


def check_layers(comm: Communicator, layers: list[Any], *, is_resumed: bool) -> None:
    """Refuses synchronized BatchNorm, and layers that the ranks have adapted to different data. Collective.

    A differently adapted Normalization layer only causes a warning, since all ranks take rank 0's statistics.
    """
    adapted = [layer for layer in layers if hasattr(layer, "adapt")]
    gathered = comm.allgather_object([zlib.crc32(repr(_adapted_state(layer)).encode()) for layer in adapted])
    for layer, checksums in zip(adapted, zip(*gathered, strict=False), strict=False):
        if len(set(checksums)) > 1:
            problem, advice = f"the ranks have adapted {layer.name} to different data", "adapt it to the same on all"
            if not isinstance(layer, keras.layers.Normalization):
                raise MismatchError(f"SyncCallback: {problem}, so they compute different functions; {advice}")
            if not is_resumed:
                warn(f"{problem}, so all take rank 0's statistics; {advice}")
    for layer in layers:
        if isinstance(layer, keras.layers.BatchNormalization) and layer.synchronized and layer.trainable:
            raise InvalidArgument(
                f"SyncCallback: {layer.name} has synchronized=True, but each rank normalizes by its own batch; pass "
                "synchronized=False, or use GroupNormalization"
            )


def check_losses(model: Any) -> None:
    """Raises InvalidArgument for a loss that adds up its batch, since the ranks' gradients are averaged."""
    for loss in keras.tree.flatten(getattr(model, "loss", None)):
        if isinstance(loss, keras.Loss) and loss.reduction in ("sum", "none", None):
            raise InvalidArgument(
                f"SyncCallback: the loss {loss.name} has reduction={loss.reduction!r}, but the ranks' gradients are "
                "averaged; use the default reduction, and pass the batch size of all ranks as loss_weights"
            )


def _adapted_state(layer: Any) -> Any:
    words = list(map(str, layer.get_vocabulary())) if hasattr(layer, "get_vocabulary") else None
    return words, repr(getattr(layer, "bin_boundaries", None)), [zlib.crc32(x.tobytes()) for x in layer.get_weights()]
