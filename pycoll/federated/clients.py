"""The clients of a federation: the Clients protocol, and TorchClients, which runs torch's usual training loop."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import KW_ONLY, dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, Protocol

import numpy as np

from ..base.arguments import check_name, check_number, check_whole
from ..errors import InvalidArgument
from .seeds import seeded

if TYPE_CHECKING:
    import torch

    from .model.forward import Calls
    from .model.layout import Layout
    from .model.samples import Batch, Samples

Data = Sequence[Any] | Mapping[int, Any]

_TEST_BATCH = 256  # samples
_FLAT_ARRAY_METHODS = ("parameters", "assign", "train", "evaluate", "fisher")


class Clients(Protocol):
    """All clients of a federation, by number.

    A simulation's rank calls train() only for the clients that it hosts, and a deployed party only for itself.

    Some settings need further members, as TorchClients has them:

    - Fisher() needs fisher().
    - Method(evaluate_every=) needs `metrics`, with the metrics' names, and evaluate(client, parameters), which returns
      the number of test samples and a dict with the mean of each metric.
    - Method(count_labels=) needs label_counts().
    - configure(config) gets the values of Federation.run(config=) before the other calls of a round.
    """

    def __len__(self) -> int: ...

    def parameters(self) -> np.ndarray:
        """Returns the initial parameters: float32[count] or float64[count]."""

    def samples(self, client: int) -> int:
        """Returns the client's number of samples, which is its weight in the mean."""

    def train(self, client: int, parameters: np.ndarray, round: int) -> np.ndarray:
        """Returns the parameters after local training, in the form of `parameters`, which is the client's own copy."""


@dataclass
class TorchClients:
    """Clients that train a torch model by SGD on their own samples, for `epochs` epochs in batches of `batch`.

    data[client]: (inputs, targets), dict(x=, y=), a dict of tensors such as a tokenizer's, a Dataset, or batches of
    these forms in a DataLoader or a list. A rank needs the data of the clients that it hosts. A deployed party may give
    only its own data, as a list of one entry. Batches are moved to the model's device.

    loss: f(model(inputs), targets), the mean over a batch; None if the model returns its loss.

    proximal: FedProx's mu; `mu/2 |w - w_received|^2` is added to the loss (Li et al. 2020).

    seed: unless the data is batched already, each epoch's batches are cut from a new permutation, drawn from
    ``numpy.random.default_rng([seed, round, client])``. The same three numbers seed torch, NumPy and `random` while the
    client trains.

    balance: corrects class imbalance, for targets that are class numbers. "logits" adds the logarithm of the client's
    class frequencies to the model's outputs in training (Menon et al. 2021); "sampling" draws each of the client's
    classes equally often.

    augment: f(inputs, targets) gives the batch to train on.

    test: the test data for Method(evaluate_every=). It has an entry for each client like `data`, or is one tuple, dict,
    Dataset or DataLoader for the server to evaluate.

    metrics: by name, f(model(inputs), targets) as the mean over a batch; by default the loss and the accuracy.

    optimizer: replaces SGD, and is called as ``optimizer(parameters, lr=lr)`` for each client and round.

    buffers: maps name patterns of buffers to "average" or "local", such as ``{"*.running_*": "local"}``.

    Parameters that require a gradient are exchanged, as float32, or as float64 if any is. BatchNorm's statistics are
    averaged with them. Any other buffer that changes must be named in `buffers`, and under differential privacy so must
    BatchNorm's statistics.

    The statistics of InstanceNorm and the vectors of spectral_norm are averaged too. A layer whose parameters are all
    frozen keeps its statistics, and stays in evaluation mode. Only floating-point buffers can be averaged. A persistent
    buffer must exist before the clients do, whereas a non-persistent cache may be rebuilt in another shape. Tied
    parameters are exchanged once. 16-bit parameters have float32 master copies, and float16 gets loss scaling;
    ``Method(codec="bf16", downlink="bf16")`` halves their traffic.

    Batches keep their dtype. Entries of a dict that forward() does not take are left out, and a forward() that takes
    the dict or tuple as one argument gets it whole. torch's own loss functions get the logits of the model's output.
    Without `loss`, the model returns its loss alone, in a tuple, or under the name "loss". A list counts as samples if
    they have a scalar target or input_ids, and else as batches, for which `batch` is ignored. With BatchNorm, a last
    batch of one sample joins the one before; a DataLoader needs ``drop_last=True`` instead.

    The global generators are restored after each client, so other threads need generators of their own. A DataLoader
    with its own generator or with persistent workers is not reseeded.
    """

    model: torch.nn.Module
    loss: Any
    data: Data
    count: int | None = None  # of clients; none: len(data)
    lr: float = 0.1
    epochs: int = 1
    batch: int = 10
    momentum: float = 0.0
    proximal: float = 0.0
    seed: int = 0
    _: KW_ONLY
    balance: str | None = None
    augment: Callable[[Any, Any], tuple[Any, Any]] | None = None
    test: Any = None
    metrics: Mapping[str, Callable[[Any, Any], Any]] | None = None
    optimizer: Callable[..., torch.optim.Optimizer] | None = None
    buffers: Mapping[str, str] | None = None

    _round_settings: ClassVar = ("lr", "epochs", "batch", "proximal")  # A server may set these for its clients.

    def __post_init__(self) -> None:
        from .model.forward import own_loss

        if not isinstance(self.buffers, Mapping | None):
            raise InvalidArgument(f"TorchClients: buffers is {self.buffers!r}, wanted a dict like {{'*': 'local'}}")
        for pattern, role in (self.buffers or {}).items():
            check_name("TorchClients", f"buffers[{pattern!r}]", role, ("average", "local"))
        bind_layout(self, "average")
        for name, data in (("data", self.data), ("test", None if self._has_central_test else self.test)):
            has_columns = isinstance(data, Mapping) and str in map(type, data)
            if data is not None and (has_columns or not hasattr(data, "__getitem__")):
                raise InvalidArgument(
                    f"TorchClients: {name} is a {type(data).__name__}, wanted a list with an entry for each client"
                )
        if self.optimizer is not None and (self.momentum or not callable(self.optimizer)):
            raise InvalidArgument(
                f"TorchClients: optimizer is a {type(self.optimizer).__name__} and momentum {self.momentum}, wanted a "
                "class such as torch.optim.AdamW, with its options in functools.partial"
            )
        if self.balance == "logits" and self.loss is None:
            raise InvalidArgument("TorchClients: loss is None, wanted a loss function for balance='logits'")
        check_whole("TorchClients", "epochs", self.epochs, 1)
        check_whole("TorchClients", "batch", self.batch, 1)
        check_number("TorchClients", "lr", self.lr, above=0)
        check_number("TorchClients", "momentum", self.momentum, least=0)
        check_number("TorchClients", "proximal", self.proximal, least=0)
        if self.balance is not None:
            check_name("TorchClients", "balance", self.balance, ("logits", "sampling"))
        if self.augment is not None and not callable(self.augment):
            raise InvalidArgument(f"TorchClients: augment is {self.augment!r}, wanted a function of inputs and targets")
        if not self._has_central_test and self.test and len(self.test) != len(self.data):
            raise InvalidArgument(
                f"TorchClients: test has {len(self.test)} entries, wanted (inputs, targets) for each of the "
                f"{len(self.data)} in data"
            )
        is_bare = isinstance(self.test, list) and any(map(_is_array, self.test))
        if is_bare and isinstance(self.data, (list, tuple)) and not any(map(_is_array, self.data)):
            raise InvalidArgument(
                "TorchClients: test is a list of arrays, unlike data; wanted dict(x=, y=) for one test set, or a list "
                "with (inputs, targets) for each client"
            )
        if self.metrics is None:
            self.metrics = {"loss": own_loss} if self.loss is None else {"loss": self.loss, "accuracy": _accuracy}
        if not (isinstance(self.metrics, Mapping) and all(isinstance(name, str) for name in self.metrics)):
            raise InvalidArgument(f"TorchClients: metrics is {self.metrics!r}, wanted functions by their names")

    @property
    def _layout(self) -> Layout:
        """The model's Layout, which is built again if the program has replaced the model."""
        layout = getattr(self, "_bound", None)
        return layout if layout and layout.model is self.model else bind_layout(self, "average")

    def __len__(self) -> int:
        return len(self.data) if self.count is None else self.count

    def _client_samples(self, client: int, data: Data) -> Samples:
        """Returns a client's entry of `data` as Samples.

        A single entry is a party's own data, whichever client number the server assigns to the party.
        """
        is_own = len(data) == 1 and self.count is None and not isinstance(data, Mapping)
        return self._samples_of(data[0 if is_own else client])

    def _samples_of(self, entry: Any) -> Samples:
        from .model.forward import takes_argument
        from .model.samples import Samples

        is_pair = isinstance(entry, Mapping) and entry.keys() == {"x", "y"} and self.loss is not None
        return Samples(entry, self.batch, is_keyed=is_pair and not takes_argument(self.model, "y"))

    @property
    def _has_central_test(self) -> bool:
        """Whether `test` is one data set, not an entry for each client. Raises InvalidArgument if that is ambiguous."""
        from torch.utils.data import DataLoader, Dataset, IterableDataset

        test = self.test
        if isinstance(test, Mapping):
            return str in map(type, test)
        if isinstance(test, (DataLoader, IterableDataset)):
            return True
        has_arrays = isinstance(test, tuple) and any(map(_is_array, test))
        if not (has_arrays or isinstance(test, Dataset)):
            return False
        if len(test) == len(self.data) and (not has_arrays or self.loss is None or _have_one_type(test)):
            raise InvalidArgument(
                f"TorchClients: test is a {type(test).__name__} of length {len(test)}, as data is, and so may be one "
                "test set or one for each client; wanted dict(x=, y=) or a DataLoader for the first, or a list for "
                "the second"
            )
        return True

    def samples(self, client: int) -> int:
        """Returns the client's number of samples."""
        return len(self._client_samples(client, self.data))

    def layout(self) -> list[list[int]]:
        """Returns the shapes of the tensors in parameters(), in their order."""
        return self._layout.shapes()

    def parameters(self) -> np.ndarray:
        """Returns the model's trainable parameters and averaged buffers as one flat array.

        For a float32 or float64 model without floating-point buffers, it also has the frozen parameters of that type.
        """
        return self._layout.read(self._layout.with_frozen)

    def assign(self, parameters: np.ndarray) -> None:
        """Copies a flat array into the model's tensors. Raises InvalidArgument if its length does not fit.

        The array may have the frozen weights or lack them. Tensors keep their type, storage, memory format and ties.
        """
        self._layout.write(parameters)

    @contextmanager
    def _as_client(self, client: int, parameters: np.ndarray, *numbers: int) -> Iterator[None]:
        self.assign(parameters)
        with self._layout.buffers.of_client(self.model, client), seeded(self.model, self.seed, *numbers):
            yield

    def train(self, client: int, parameters: np.ndarray, round: int) -> np.ndarray:
        """Returns the flat parameters after the client's epochs of training."""
        from .model.steps import SGD, Weights

        with self._as_client(client, parameters, round, client):
            weights = Weights(self._layout)
            masters = weights.masters
            received = {name: w.clone() for name, w in masters.items()} if self.proximal else {}
            make_optimizer = self.optimizer or partial(SGD, momentum=self.momentum)
            optimizer = make_optimizer(list(masters.values()), lr=self.lr)
            for loss in self._losses(client, np.random.default_rng([self.seed, round, client])):
                gradients = weights.gradients(loss)
                for name in received.keys() & gradients.keys():
                    drift = masters[name] - received[name]
                    gradients[name] = gradients[name].to_dense().add(drift, alpha=self.proximal)
                weights.step(optimizer, gradients)
            is_short = not is_customized(self) and len(parameters) == self._layout.count
            return self._layout.read() if is_short else self.parameters()

    def _losses(self, client: int, generator: np.random.Generator) -> Iterator[Any]:
        """Runs the forward passes of a client's training, and yields the loss of each batch of each epoch."""
        from .model.forward import logits_of, own_loss
        from .model.samples import rows_of

        samples, device, offsets = self._client_samples(client, self.data), next(self.model.parameters()).device, None
        calls = self._calls(samples)
        self._layout.buffers.start_training(self.model, None if samples.is_batched else len(samples))
        for _ in range(self.epochs):
            total, count = 0.0, 0
            for batch in self._epoch(samples, generator):
                x, y = samples.on_device(batch, device)
                if self.augment:
                    x, y = calls.augment(self.augment, x, y)
                outputs = calls.forward(x, y)
                if self.balance == "logits":
                    logits = logits_of(outputs)
                    offsets = self._log_prior(client, logits) if offsets is None else offsets
                    if isinstance(outputs, dict):
                        outputs["logits"] = logits + offsets
                    else:
                        outputs = logits + offsets
                yield (loss := calls.score(self.loss or own_loss, outputs, x, y))
                total, count = loss.detach().double() * (rows := rows_of(batch)) + total, count + rows
            self._trained = client, {"loss": float(total) / count} if count else {}

    def _calls(self, samples: Samples) -> Calls:
        from .model.forward import Calls

        return Calls(self.model, samples, has_loss=self.loss is not None)

    def _epoch(self, samples: Samples, generator: np.random.Generator) -> Iterator[Batch]:
        import torch

        if samples.is_batched:
            if self.balance == "sampling":
                raise InvalidArgument("TorchClients: balance='sampling' got batches, wanted tensors or a Dataset")
            return samples.in_order(self.batch)
        if not (size := len(samples)):
            return iter(())
        if self.balance == "sampling":
            labels = samples.labels("balance")
            probabilities = 1 / np.bincount(labels)[labels]
            order = generator.choice(size, size, p=probabilities / probabilities.sum())
        else:
            order = generator.permutation(size)
        batches = list(torch.from_numpy(order).split(self.batch))
        if size % self.batch == 1 and any(name.endswith("running_mean") for name in self._layout.buffers.roles):
            batches[-2:] = [torch.cat(batches[-2:])]  # BatchNorm cannot train on a batch of one.
        return map(samples.take, batches)

    def _log_prior(self, client: int, outputs: Any) -> Any:
        if outputs.ndim != 2:
            raise InvalidArgument(
                f"TorchClients: the model gives {list(outputs.shape)}, wanted a logit for each sample and class for "
                "balance='logits'"
            )
        counts = self.label_counts(client, outputs.shape[1]) + 1.0  # A class that the client lacks stays finite.
        return outputs.new_tensor(np.log(counts / counts.sum()))

    def label_counts(self, client: int, classes: int) -> np.ndarray:
        """Returns the client's number of samples in each class."""
        counts = np.bincount(self._client_samples(client, self.data).labels("counting labels"), minlength=classes)
        if counts.size > classes:
            raise InvalidArgument(
                f"TorchClients: client {client} has the label {counts.size - 1}, wanted one below {classes}"
            )
        return counts

    def evaluate(self, client: int, parameters: np.ndarray) -> tuple[int, Mapping[str, float]]:
        """Returns the number of the client's test samples, and the mean of each metric over them."""
        if not self._has_central_test:
            return self._evaluate(self._client_samples(client, self.test or {client: []}), client, parameters)
        return self._evaluate(self._samples_of(self.test if len(self) == 1 else []), client, parameters)

    def _evaluate_centrally(self, parameters: np.ndarray) -> tuple[int, Mapping[str, float]]:
        """Evaluates the server's test set under an unused client number, so no client's local buffers are used."""
        return self._evaluate(self._samples_of(self.test), len(self), parameters)

    def _evaluate(self, samples: Samples, client: int, parameters: np.ndarray) -> tuple[int, Mapping[str, float]]:
        import torch

        from .model.samples import rows_of

        assert self.metrics is not None
        sums, count = dict.fromkeys(self.metrics, 0.0), 0
        with self._as_client(client, parameters, 0, client, 2), torch.no_grad():
            self.model.eval()
            calls = self._calls(samples)
            # A language model's logits for a large batch may not fit into memory.
            for batch in samples.in_order(_TEST_BATCH if samples.is_plain and self.loss else self.batch):
                x, y = samples.on_device(batch, next(self.model.parameters()).device)
                outputs, rows = calls.forward(x, y), rows_of(batch)
                count += rows
                for name, metric in self.metrics.items():
                    is_sum = getattr(metric, "reduction", None) == "sum"
                    sums[name] += float(calls.score(metric, outputs, x, y)) * (1 if is_sum else rows)
        return count, {name: total / max(count, 1) for name, total in sums.items()}

    def fisher(self, client: int, parameters: np.ndarray, round: int, samples: int) -> np.ndarray:
        """Returns the diagonal Fisher information: the loss's mean squared gradient over up to `samples` samples.

        Class numbers for a loss function are drawn from the model's prediction; other targets are taken from the data.
        """
        import torch

        from .model.forward import logits_of, own_loss
        from .model.samples import are_classes
        from .model.steps import Weights

        with self._as_client(client, parameters, round, client, 1):
            self.model.eval()
            weights = Weights(self._layout)
            squares = {name: torch.zeros_like(w) for name, w in weights.masters.items()}
            data = self._client_samples(client, self.data)
            rows, calls = data.singly(np.random.default_rng([self.seed, round, client, 1]), samples), self._calls(data)
            for row in rows:
                x, y = data.on_device(row, next(self.model.parameters()).device)
                outputs = calls.forward(x, y)
                logits = logits_of(outputs)
                if are_classes(y) and getattr(logits, "ndim", 0) == 2 and logits.isfinite().all():
                    y = logits.detach().softmax(1).multinomial(1)[0]
                for name, gradient in weights.gradients(calls.score(self.loss or own_loss, outputs, x, y)).items():
                    dense = gradient.to_dense()
                    squares[name].addcmul_(dense, dense, value=1 / len(rows))
        layout = self._layout
        return layout.flat(squares, layout.with_frozen if len(parameters) > layout.count else layout.names)


def _is_array(entry: Any) -> bool:
    import torch

    return isinstance(entry, (torch.Tensor, np.ndarray))


def _have_one_type(entries: Sequence[Any]) -> bool:
    """Returns whether all entries have one dtype and row shape, as the inputs of clients without targets would."""
    return len({(getattr(each, "dtype", None), getattr(each, "shape", (0,))[1:]) for each in entries}) == 1


def is_customized(clients: Any) -> bool:
    """Returns whether user code may see the flat parameter arrays, through a subclass or a replaced method."""
    return type(clients) is not TorchClients or any(name in vars(clients) for name in _FLAT_ARRAY_METHODS)


def bind_layout(clients: TorchClients, statistics: str) -> Layout:
    """Gives the clients a new Layout, which fixes the tensors to exchange by which parameters are frozen now.

    statistics: whether BatchNorm's running statistics are by default averaged ("average") or kept per client ("local").
    """
    from .model.buffers import Buffers
    from .model.layout import Layout

    layout = Layout(clients.model, Buffers(clients.model, clients.buffers or {}, statistics))
    use_layout(clients, layout)
    return layout


def use_layout(clients: TorchClients, layout: Layout) -> bool:
    """Makes `layout` the clients' current one, since several federations with their own layouts may share the clients.

    Returns whether it was their current layout already, and referred to their current model.
    """
    was_current = vars(clients).get("_bound") is layout and layout.model is clients.model
    vars(clients)["_bound"], layout.model = layout, clients.model
    return was_current


def _accuracy(outputs: Any, targets: Any) -> Any:
    import torch

    from .model.forward import logits_of

    logits = logits_of(outputs)
    are_tensors = torch.is_tensor(logits) and torch.is_tensor(targets)
    if not are_tensors or targets.is_floating_point() or logits.ndim < 2 or logits[:, 0].shape != targets.shape:
        got = f"{targets.dtype}{list(targets.shape)}" if torch.is_tensor(targets) else f"a {type(targets).__name__}"
        raise InvalidArgument(
            f"TorchClients: targets are {got}, wanted class numbers for the accuracy, with logits in dimension 1, "
            "or other metrics such as metrics={'loss': loss}"
        )
    if (targets < 0).any():
        raise InvalidArgument(
            f"TorchClients: targets include {int(targets.min())}, which the accuracy would count as errors; wanted "
            "class numbers, or other metrics such as metrics={'loss': loss}"
        )
    return (logits.argmax(1) == targets).float().mean()
