"""Clients that train a compiled Keras 3 model, on any backend. It needs no torch."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import KW_ONLY, dataclass
from typing import Any, ClassVar

import numpy as np

from ..arguments import check_number, check_whole
from ..errors import InvalidArgument
from .seeds import seeded

Data = Sequence[Any] | Mapping[int, Any]

_WHO = "KerasClients"
_STATISTICS = ("moving_mean", "moving_variance")
_TEST_BATCH = 256  # samples


@dataclass
class KerasClients:
    """``model.fit`` over each client's samples, `epochs` times, in batches of `batch`.

    model: built and compiled. Its optimizer starts anew for each client and round; `lr` replaces its learning rate.
    data[client]: (inputs, targets) or (inputs, targets, sample weights), each an array, or a list or dict of arrays. A
    party may give its own alone, as a list of one entry. Batches are cut as those of TorchClients are.
    test: like `data`, for Method(evaluate_every=). metrics: names in the result of ``model.evaluate``; by default the
    loss, and the metrics of a model with one output.

    Trainable weights are exchanged, as float32, or as float64 if any is, and BatchNormalization's statistics are
    averaged with them. Other weights are not exchanged, and must be equal everywhere.
    """

    model: Any
    data: Data
    count: int | None = None  # of clients; none: len(data)
    _: KW_ONLY
    lr: float | None = None
    epochs: int = 1
    batch: int = 10
    seed: int = 0
    test: Data | None = None
    metrics: Sequence[str] | None = None

    _round_settings: ClassVar = ("lr", "epochs", "batch")

    def __post_init__(self) -> None:
        model = self.model
        if not (getattr(model, "built", False) and getattr(model, "optimizer", None) and model.trainable_weights):
            raise InvalidArgument(
                f"{_WHO}: model is {model!r:.80}, wanted a Keras 3 model with trainable weights that is built, as by "
                "keras.Input, and compiled with an optimizer"
            )
        for name, data in ("data", self.data), ("test", self.test):
            if data is not None and not isinstance(data, (list, tuple, Mapping)):
                raise InvalidArgument(f"{_WHO}: {name} is a {type(data).__name__}, wanted an entry for each client")
        if self.test and len(self.test) != len(self.data):
            raise InvalidArgument(f"{_WHO}: test has {len(self.test)} entries, wanted {len(self.data)} as data has")
        check_whole(_WHO, "epochs", self.epochs, 1)
        check_whole(_WHO, "batch", self.batch, 1)
        check_whole(_WHO, "seed", self.seed, 0)
        if self.lr is not None:
            check_number(_WHO, "lr", self.lr, above=0)
        self.metrics = _metric_names(model) if self.metrics is None else list(self.metrics)
        statistics = _statistics_of(model)
        self._weights = [*model.trainable_weights, *statistics]
        self._statistics = sum(math.prod(each.shape) for each in statistics)
        self._dtype = np.float64 if any(each.dtype == "float64" for each in self._weights) else np.float32
        if not model.optimizer.built:
            model.optimizer.build(model.trainable_variables)
        self._optimizer_start = [_numpy(each).copy() for each in model.optimizer.variables]

    def __len__(self) -> int:
        return len(self.data) if self.count is None else self.count

    def samples(self, client: int) -> int:
        """How many samples the client has."""
        return self._of(client, self.data)[1]

    def parameters(self) -> np.ndarray:
        """The model's trainable weights, and then its statistics, as one flat array."""
        return np.concatenate([_numpy(each).astype(self._dtype).reshape(-1) for each in self._weights])

    def assign(self, parameters: np.ndarray) -> None:
        """Copies a flat array into the model's weights. Raises InvalidArgument if its length does not fit."""
        for variable, values in zip(self._weights, self._split(parameters), strict=True):
            variable.assign(values.reshape(variable.shape).copy())

    def train(self, client: int, parameters: np.ndarray, round: int) -> np.ndarray:
        """The flat parameters after the client's epochs of training."""
        import keras

        model, (arrays, count) = self.model, self._of(client, self.data)
        self.assign(parameters)
        for variable, value in zip(model.optimizer.variables, self._optimizer_start, strict=True):
            variable.assign(value.copy())
        if self.lr is not None:
            try:
                model.optimizer.learning_rate = self.lr
            except TypeError:
                raise InvalidArgument(
                    f"{_WHO}: got lr {self.lr}, wanted none for an optimizer with a schedule"
                ) from None
        weights = set(map(id, model.weights))
        for i, state in enumerate(each for each in model.variables if id(each) not in weights and "seed" in each.name):
            numbers = np.random.SeedSequence([self.seed, round, client, i]).generate_state(1) >> 1
            state.assign(np.array([numbers[0], 0], state.dtype))  # Dropout draws from these.
        generator = np.random.default_rng([self.seed, round, client])
        for epoch in range(self.epochs if count else 0):
            order = generator.permutation(count)
            x, y, *rest = keras.tree.map_structure(lambda array, order=order: array[order], arrays)
            with _seeding_torch(model, self.seed, round, client, epoch) as callbacks:
                options = {"sample_weight": next(iter(rest), None), "callbacks": callbacks}
                model.fit(x, y, self.batch, shuffle=False, verbose=0, **options)
        return self.parameters()

    def evaluate(self, client: int, parameters: np.ndarray) -> tuple[int, Mapping[str, float]]:
        """The number of the client's test samples, and each metric over them."""
        assert self.metrics is not None
        arrays, count = self._of(client, self.test) if self.test else ((), 0)
        if not count:
            return 0, dict.fromkeys(self.metrics, 0.0)
        self.assign(parameters)
        x, y, *rest = arrays
        found = self.model.evaluate(x, y, _TEST_BATCH, 0, next(iter(rest), None), return_dict=True)
        if not all(name in found and np.ndim(found[name]) == 0 for name in self.metrics):
            raise InvalidArgument(f"{_WHO}: metrics is {self.metrics}, wanted scalars among {list(found)}")
        return count, {name: float(found[name]) for name in self.metrics}

    def label_counts(self, client: int, classes: int) -> np.ndarray:
        """How many of the client's samples each class has. Targets are class numbers, or one-hot."""
        y = np.asarray(self._of(client, self.data)[0][1])
        return np.bincount(y.argmax(1) if y.shape[1:] == (classes,) else y.astype(int).reshape(-1), minlength=classes)

    def _of(self, client: int, data: Data) -> tuple[tuple[Any, ...], int]:
        """Its arrays, and their length. A party that has only its own learns its number from the server."""
        import keras

        entry = data[0 if len(data) == 1 and self.count is None and not isinstance(data, Mapping) else client]
        arrays = keras.tree.map_structure(_numpy, tuple(entry)) if isinstance(entry, (list, tuple)) else ()
        lengths = {array.shape[:1] for array in keras.tree.flatten(arrays)}
        if len(arrays) not in (2, 3) or len(lengths) != 1 or () in lengths:
            came = f"arrays of the lengths {sorted(lengths)}" if len(arrays) in (2, 3) else f"a {type(entry).__name__}"
            raise InvalidArgument(
                f"{_WHO}: client {client} has {came}, wanted (inputs, targets) as equally long arrays"
            )
        return arrays, lengths.pop()[0]

    def _split(self, parameters: np.ndarray) -> list[np.ndarray]:
        *ends, count = np.cumsum([math.prod(each.shape) for each in self._weights]).tolist()
        if np.shape(parameters) != (count,):
            raise InvalidArgument(f"{_WHO}: got parameters {list(np.shape(parameters))}, wanted [{count}]")
        return np.split(np.asarray(parameters), ends)

    def _sample(self, parameters: np.ndarray | None = None) -> dict[str, bytes]:
        """As Layout.sample()."""
        values = [_numpy(each).reshape(-1) for each in self.model.trainable_weights]
        if parameters is not None:
            values = [part.astype(own.dtype) for own, part in zip(values, self._split(parameters), strict=False)]
        return {str(i): each[:8].tobytes() for i, each in enumerate(values)}

    def _facts(self) -> dict[str, str]:
        """What all processes must share. Keras numbers its layers' names by their order of creation, so none counts."""
        exchanged, frozen = set(map(id, self._weights)), hashlib.sha256()
        for variable in self.model.weights:
            frozen.update(b"" if id(variable) in exchanged else _numpy(variable).tobytes())
        shapes = hashlib.sha256(repr([list(each.shape) for each in self._weights]).encode())
        return {
            "digest of the weights' shapes": shapes.hexdigest()[:32],
            "digest of other weights": frozen.hexdigest()[:32],
        }


def _numpy(x: Any) -> np.ndarray:
    import keras

    is_keras = isinstance(x, keras.Variable) or keras.ops.is_tensor(x)
    return np.asarray(keras.ops.convert_to_numpy(x) if is_keras else x)


@contextmanager
def _seeding_torch(model: Any, *numbers: int) -> Iterator[list[Any]]:
    """Callbacks for fit(). On torch, Dropout draws from torch's own generator, and so does the first fit()'s set-up."""
    import keras

    with ExitStack() as stack:
        seeding = keras.callbacks.LambdaCallback(on_train_begin=lambda _: stack.enter_context(seeded(model, *numbers)))
        yield [seeding] if keras.backend.backend() == "torch" else []


def _statistics_of(model: Any) -> list[Any]:
    """Those of BatchNormalization. A layer that is not trainable keeps its own."""
    others = [(*each.path.rpartition("/")[::2], each) for each in model.non_trainable_weights]
    frozen = {layer for layer, name, _ in others if name in ("gamma", "beta")}
    return [each for layer, name, each in others if name in _STATISTICS and layer not in frozen]


def _metric_names(model: Any) -> list[str]:
    """Keras knows them only after a first batch, which a server never has."""
    given = (model.get_compile_config() or {}).get("metrics")
    listed = given if isinstance(given, list) else []
    names = [each.get("config") if isinstance(each, dict) else each for each in listed]
    names = [each.get("name") if isinstance(each, dict) else each for each in names]
    has_one_output = len(getattr(model, "outputs", None) or [None]) == 1
    return ["loss", *(name for name in names if isinstance(name, str) and has_one_output)]
