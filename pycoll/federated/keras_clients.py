"""Clients that train a compiled Keras 3 model, on any backend. It needs no torch."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import KW_ONLY, dataclass
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np

from ..base.arguments import check_name, check_number, check_whole
from ..base.logger import log
from ..errors import InvalidArgument

if TYPE_CHECKING:
    from .keras_metrics import MetricStates

Data = Sequence[Any] | Mapping[int, Any]

_CALLER = "KerasClients"
_STATISTICS = ("moving_mean", "moving_variance")
_FIELDS = ("x", "y", "sample_weight")
_TEST_BATCH = 256  # samples


@dataclass
class KerasClients:
    """Clients that run Keras's ``model.fit`` on their own samples, for `epochs` epochs in batches of `batch`.

    model: built and compiled. Its optimizer starts anew for each client and round; `lr` replaces its learning rate.
    data[client]: (x, y), (x, y, sample_weight) or a dict with these keys; each is an array, or a list or dict of
    arrays. A deployed party may give only its own data, as a list of one entry. Batches are cut as in TorchClients.

    test: the test data for Method(evaluate_every=). It has an entry for each client like `data`, or is one such entry
    for the server to evaluate.

    metrics: names in the result of ``model.evaluate``; by default the loss, and all scalar metrics and weighted metrics
    of compile().

    buffers: path patterns of further non-trainable weights to average, because training changes them, such as
    ``{"*/vector_u": "average"}``.

    Trainable weights are exchanged, as float32, or as float64 if any is, and BatchNormalization's statistics are
    averaged with them. Other weights that `buffers` does not name must be equal everywhere, and stay so.

    The server sums the state variables of the clients' metrics. In three cases, a report lacks the metrics that are not
    means over samples, and the log says so; a central test set gives them all:

    - The method has Central privacy, under which those variables would get no noise.
    - A custom metric's variables do not add up, or a custom step reports other values than its metrics have.
    - A subclassed model has a metric that is built on its first batch, such as F1Score, and the server has no data.
    """

    model: Any
    data: Data
    count: int | None = None  # of clients; none: len(data)
    _: KW_ONLY
    lr: float | None = None
    epochs: int = 1
    batch: int = 10
    seed: int = 0
    test: Any = None
    metrics: Sequence[str] | None = None
    buffers: Mapping[str, str] | None = None

    _round_settings: ClassVar = ("lr", "epochs", "batch")
    _optional_metrics = frozenset[str]()  # Names of built metrics, which a server without data may not know.

    def __post_init__(self) -> None:
        model = self.model
        if not (getattr(model, "built", False) and getattr(model, "optimizer", None) and model.trainable_weights):
            raise InvalidArgument(
                f"{_CALLER}: model is {model!r:.80}, wanted a Keras 3 model with trainable weights that is built, as "
                "by keras.Input, and compiled with an optimizer"
            )
        for name, data in ("data", self.data), ("test", self.test):
            if data is not None and not isinstance(data, (list, tuple, Mapping)):
                raise InvalidArgument(f"{_CALLER}: {name} is a {type(data).__name__}, wanted an entry for each client")
        if self.test and not self._has_central_test and len(self.test) != len(self.data):
            raise InvalidArgument(f"{_CALLER}: test has {len(self.test)} entries, wanted {len(self.data)} as data has")
        check_whole(_CALLER, "epochs", self.epochs, 1)
        check_whole(_CALLER, "batch", self.batch, 1)
        check_whole(_CALLER, "seed", self.seed, 0)
        if self.lr is not None:
            check_number(_CALLER, "lr", self.lr, above=0)
        if self.metrics is None:
            names, states = _metric_names(model), self._metric_states()
            self.metrics = list(dict.fromkeys([*names, *(states.compiled if states else ())]))
            self._optional_metrics = frozenset(self.metrics).difference(names)
        self.metrics = list(self.metrics)
        statistics = _statistics_of(model)
        self._has_batch_norm = bool(statistics)
        statistics += _averaged_buffers(model, self.buffers, statistics)
        self._trainable = list(model.trainable_weights)
        self._weights = [*self._trainable, *statistics]
        self._statistics = sum(math.prod(each.shape) for each in statistics)
        self._dtype = np.float64 if any(each.dtype == "float64" for each in self._weights) else np.float32
        if not model.optimizer.built:
            model.optimizer.build(model.trainable_variables)
        self._optimizer_start = [_numpy(each).copy() for each in model.optimizer.variables]

    def __len__(self) -> int:
        return len(self.data) if self.count is None else self.count

    def samples(self, client: int) -> int:
        """Returns the client's number of samples."""
        return self._client_arrays(client, self.data)[1]

    def parameters(self) -> np.ndarray:
        """Returns the trainable weights, and then the averaged ones such as moving statistics, as one flat array."""
        return np.concatenate([_numpy(each).astype(self._dtype).reshape(-1) for each in self._weights])

    def assign(self, parameters: np.ndarray) -> None:
        """Copies a flat array into the model's weights. Raises InvalidArgument if its length does not fit."""
        for variable, values in zip(self._weights, self._split(parameters), strict=True):
            variable.assign(values.reshape(variable.shape).copy())

    def train(self, client: int, parameters: np.ndarray, round: int) -> np.ndarray:
        """Returns the flat parameters after the client's epochs of training."""
        import keras

        from .keras_passes import train_epoch

        model, (arrays, count) = self.model, self._client_arrays(client, self.data)
        self.assign(parameters)
        exchanged = set(map(id, self._weights))
        if unfrozen := [each for each in model.trainable_weights if id(each) not in exchanged]:
            raise InvalidArgument(
                f"{_CALLER}: {unfrozen[0].path!r} has become trainable, and is not exchanged; wanted new clients and a "
                "new Federation after clients.assign(federation.parameters)"
            )
        for variable, value in zip(model.optimizer.variables, self._optimizer_start, strict=True):
            variable.assign(value.copy())
        if self.lr is not None:
            try:
                model.optimizer.learning_rate = self.lr
            except TypeError:
                raise InvalidArgument(
                    f"{_CALLER}: got lr {self.lr}, wanted none for an optimizer with a schedule"
                ) from None
        weights = set(map(id, model.weights))
        for i, state in enumerate(each for each in model.variables if id(each) not in weights and "seed" in each.name):
            numbers = np.random.SeedSequence([self.seed, round, client, i]).generate_state(1) >> 1
            state.assign(np.array([numbers[0], 0], state.dtype))  # Dropout draws from these.
        generator = np.random.default_rng([self.seed, round, client])
        logs: Mapping[str, Any] = {}
        for epoch in range(self.epochs if count else 0):
            order = generator.permutation(count)
            shuffled = keras.tree.map_structure(lambda array, order=order: array[order], arrays)
            logs = train_epoch(model, shuffled, self.batch, self.seed, round, client, epoch)
        self._trained = client, {name: float(x) for name, value in logs.items() if not (x := _numpy(value)).shape}
        return self.parameters()

    def evaluate(self, client: int, parameters: np.ndarray) -> tuple[int, Mapping[str, float]]:
        """Returns the number of the client's test samples, and each metric over them."""
        if not self._has_central_test:
            return self._evaluate(*self._client_arrays(client, self.test) if self.test else ((), 0), parameters)
        # A party may give its own test set alone.
        return self._evaluate_centrally(parameters) if len(self) == 1 else self._evaluate((), 0, parameters)

    @property
    def _has_central_test(self) -> bool:
        """Whether `test` is one data set for the server: it then holds arrays directly, and not an entry per client."""
        if isinstance(self.test, Mapping):
            return "x" in self.test
        return isinstance(self.test, (list, tuple)) and any(hasattr(each, "shape") for each in self.test[:2])

    def _evaluate_centrally(self, parameters: np.ndarray) -> tuple[int, Mapping[str, float]]:
        return self._evaluate(*_arrays_of(self.test, "test"), parameters)

    def _evaluate(self, arrays: tuple[Any, ...], count: int, parameters: np.ndarray) -> tuple[int, dict[str, float]]:
        from .keras_passes import evaluate

        assert self.metrics is not None
        if not count:
            return 0, dict.fromkeys(self.metrics, 0.0)
        self.assign(parameters)
        found = {name: _numpy(value) for name, value in evaluate(self.model, arrays, _TEST_BATCH).items()}
        names = [name for name in self.metrics if name in found or name not in self._optional_metrics]
        if not all(name in found and found[name].ndim == 0 for name in names):
            raise InvalidArgument(f"{_CALLER}: metrics is {self.metrics}, wanted scalars among {list(found)}")
        return count, {name: float(found[name]) for name in names}

    def _metric_states(self) -> MetricStates | None:
        """Returns a MetricStates for the model's metrics, or None if the metrics cannot be built in this process."""
        import keras

        from .keras_metrics import MetricStates

        def predict() -> Any:
            for entry in self.data.values() if isinstance(self.data, Mapping) else self.data:
                if entry is not None and (found := _arrays_of(entry, "a client"))[1]:
                    x = keras.tree.map_structure(lambda array: keras.ops.convert_to_tensor(array[:1]), found[0][0])
                    return self.model(x)
            return None

        is_custom = type(self) is not KerasClients or not vars(self).keys().isdisjoint(("train", "evaluate"))
        try:
            return MetricStates(self.model, predict, is_custom=is_custom)
        except Exception as error:  # Metrics are the user's code, and those that are means still work.
            log.debug("federation: the metrics cannot be built without a batch: %s", error)
            return None

    def _plain_means(self) -> set[str]:
        from .keras_metrics import plain_means

        return plain_means(self.model)

    def label_counts(self, client: int, classes: int) -> np.ndarray:
        """Returns the client's number of samples in each class. Targets are class numbers, or one-hot."""
        y = np.asarray(self._client_arrays(client, self.data)[0][1])
        return np.bincount(y.argmax(1) if y.shape[1:] == (classes,) else y.astype(int).reshape(-1), minlength=classes)

    def _client_arrays(self, client: int, data: Data) -> tuple[tuple[Any, ...], int]:
        """Returns a client's arrays, and their length.

        A single entry is a party's own data, whichever client number the server assigns to the party.
        """
        is_own = len(data) == 1 and self.count is None and not isinstance(data, Mapping)
        return _arrays_of(data[0 if is_own else client], f"client {client}")

    def _split(self, parameters: np.ndarray) -> list[np.ndarray]:
        *ends, count = np.cumsum([math.prod(each.shape) for each in self._weights]).tolist()
        if np.shape(parameters) != (count,):
            raise InvalidArgument(f"{_CALLER}: got parameters {list(np.shape(parameters))}, wanted [{count}]")
        return np.split(np.asarray(parameters), ends)

    def _sample(self, parameters: np.ndarray | None = None) -> dict[str, bytes]:
        """Returns the first elements of each trainable weight, as Layout.sample() does, to detect changes cheaply."""
        values = [_numpy(each).reshape(-1) for each in self._trainable]
        if parameters is not None:
            values = [part.astype(own.dtype) for own, part in zip(values, self._split(parameters), strict=False)]
        return {str(i): each[:8].tobytes() for i, each in enumerate(values)}

    def _facts(self) -> dict[str, str]:
        """Returns digests of the exchanged weights' shapes and the other weights' values, for processes to compare.

        They leave out names, since Keras numbers its layers in their order of creation.
        """
        shapes = hashlib.sha256(repr([list(each.shape) for each in self._weights]).encode())
        return {
            "digest of the weights' shapes": shapes.hexdigest()[:32],
            "digest of other weights": self._digest_of_other_weights(),
        }

    def _other_weights(self) -> list[Any]:
        exchanged = set(map(id, self._weights))
        return [each for each in self.model.weights if id(each) not in exchanged]

    def _digest_of_other_weights(self) -> str:
        digest = hashlib.sha256()
        for variable in self._other_weights():
            digest.update(_numpy(variable).tobytes())
        return digest.hexdigest()[:32]

    @contextmanager
    def _keeping_other_weights(self) -> Iterator[None]:
        """If the `with` block changes weights that are not exchanged, restores them and raises InvalidArgument."""
        before = [(each, _numpy(each).copy()) for each in self._other_weights()]
        try:
            yield
        finally:
            changed = [(each, value) for each, value in before if _numpy(each).tobytes() != value.tobytes()]
            for variable, value in changed:
                variable.assign(value)
        if changed:
            first = changed[0][0]
            raise InvalidArgument(
                f"{_CALLER}: weight {first.path!r} changes at a client, and the federation's model would lack its "
                f"values; wanted buffers={{'*/{first.name}': 'average'}} to exchange it"
            )


def _arrays_of(entry: Any, owner: str) -> tuple[tuple[Any, ...], int]:
    """Returns the inputs, targets and sample weights in a data entry, and their length."""
    import keras

    got = f"a {type(entry).__name__}"
    if isinstance(entry, Mapping):
        got, fields = f"the keys {list(entry)}", _FIELDS[: len(entry)]
        entry = [entry[name] for name in fields] if set(entry) == set(fields) else None
    arrays = keras.tree.map_structure(_numpy, tuple(entry)) if isinstance(entry, (list, tuple)) else ()
    lengths = {array.shape[:1] for array in keras.tree.flatten(arrays)}
    if len(arrays) not in (2, 3) or len(lengths) != 1 or () in lengths:
        got = f"arrays of the lengths {sorted(lengths)}" if len(arrays) in (2, 3) else got
        raise InvalidArgument(f"{_CALLER}: {owner} has {got}, wanted (x, y) or dict(x=, y=) with equally long arrays")
    return arrays, lengths.pop()[0]


def _numpy(x: Any) -> np.ndarray:
    import keras

    is_keras = isinstance(x, keras.Variable) or keras.ops.is_tensor(x)
    return np.asarray(keras.ops.convert_to_numpy(x) if is_keras else x)


def _statistics_of(model: Any) -> list[Any]:
    """Returns the moving statistics of the BatchNormalization layers that are not frozen.

    Layers are not identified by name, since a loaded model brings its own names.
    """
    constant: set[int] = set()
    for layer in model._flatten_layers():
        own = {each.name: each for each in (*layer._trainable_variables, *layer._non_trainable_variables)}
        if not layer.trainable and own.keys() & {"gamma", "beta"}:
            constant.update(map(id, own.values()))
    return [each for each in model.non_trainable_weights if each.name in _STATISTICS and id(each) not in constant]


def _averaged_buffers(model: Any, buffers: Mapping[str, str] | None, statistics: list[Any]) -> list[Any]:
    """Returns the non-trainable weights besides `statistics` whose paths match a pattern of `buffers`.

    Raises InvalidArgument if `buffers` is malformed, or a pattern matches no such floating-point weight.
    """
    if not isinstance(buffers, Mapping | None):
        raise InvalidArgument(f"{_CALLER}: buffers is {buffers!r}, wanted a dict like {{'*/mean': 'average'}}")
    floats, ids = [each for each in model.non_trainable_weights if "float" in each.dtype], set()
    for pattern, role in (buffers or {}).items():
        check_name(_CALLER, f"buffers[{pattern!r}]", role, ("average",))
        if not (found := {id(each) for each in floats if fnmatchcase(each.path, pattern)}):
            raise InvalidArgument(
                f"{_CALLER}: buffers has {pattern!r}, which fits no non-trainable floating-point weight"
            )
        ids |= found
    ids.difference_update(map(id, statistics))
    return [each for each in floats if id(each) in ids]


def _metric_names(model: Any) -> list[str]:
    """Returns "loss", and the names of the metrics that the configuration of compile() lists."""
    given = (model.get_compile_config() or {}).get("metrics")
    listed = given if isinstance(given, list) else []
    names = [each.get("config") if isinstance(each, dict) else each for each in listed]
    names = [each.get("name") if isinstance(each, dict) else each for each in names]
    has_one_output = len(getattr(model, "outputs", None) or [None]) == 1
    return ["loss", *(name for name in names if isinstance(name, str) and has_one_output)]
