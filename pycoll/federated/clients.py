"""What a client does with the parameters that it gets: any object with these methods, or torch's usual loop."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import KW_ONLY, dataclass
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np

from ..arguments import check_name, check_number, check_whole
from ..device_arrays import lacks_storage
from ..errors import InvalidArgument

if TYPE_CHECKING:
    import torch

Data = Sequence[tuple[Any, Any]] | Mapping[int, tuple[Any, Any]]

_TEST_BATCH = 256  # samples


class Clients(Protocol):
    """All clients of a federation, by number. A rank calls train() only for those that it hosts, a party for its own.

    Some methods need more of what TorchClients has: Fisher() needs fisher(); evaluate_every needs evaluate(), and the
    names of its figures in `metrics`; count_labels needs label_counts().
    """

    def __len__(self) -> int: ...

    def parameters(self) -> np.ndarray:
        """Returns the initial parameters: float32[count] or float64[count]."""

    def samples(self, client: int) -> int:
        """How many samples the client has: its weight in the mean."""

    def train(self, client: int, parameters: np.ndarray, round: int) -> np.ndarray:
        """Returns the parameters after local training, in the same form as `parameters` (the client's own copy)."""


@dataclass
class TorchClients:
    """SGD over each client's samples, `epochs` times, in batches of `batch`; with `proximal` above 0, FedProx.

    data[client]: (inputs, targets), tensors with the same number of rows; a rank needs those of the clients that it
    hosts, and a party may give its own alone, [(inputs, targets)]; batches are moved to the model's device.
    loss: f(model(inputs), targets), the mean over a batch. proximal: mu of `mu/2 |w - w_received|^2` added to
    the loss (Li et al. 2020). Batches are cut, for each epoch in turn, from a permutation of
    ``numpy.random.default_rng([seed, round, client])``; these three also seed torch while the client trains.

    balance: for targets that are class numbers. "logits" adds the logarithm of the client's class frequencies to the
    model's outputs in training (Menon et al. 2021); "sampling" draws each of its classes equally often.
    augment: f(inputs, targets) gives the batch to train on. test: like `data`, for Method(evaluate_every=).
    metrics: by name, f(model(inputs), targets) as the mean over a batch; by default the loss and the accuracy.

    Only parameters are exchanged: a model with running statistics (BatchNorm) is rejected; GroupNorm and LayerNorm
    work. Frozen parameters of another type than the trained ones (float8, for example) are not exchanged either.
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
    test: Data | None = None
    metrics: Mapping[str, Callable[[Any, Any], Any]] | None = None

    def __post_init__(self) -> None:
        if any(buffer.is_floating_point() for buffer in self.model.buffers()):
            raise InvalidArgument("TorchClients: the model has buffers (BatchNorm?), which clients do not exchange")
        exchanged = set(map(id, self._exchanged()))
        for name, parameter in self.model.named_parameters():
            if parameter.is_meta or hasattr(parameter, "device_mesh"):
                came = "on the meta device" if parameter.is_meta else "a DTensor (fully_shard?)"
                raise InvalidArgument(f"TorchClients: parameter '{name}' is {came}, wanted a plain tensor with values")
            if id(parameter) in exchanged and (why := lacks_storage(parameter)):
                raise InvalidArgument(f"TorchClients: parameter '{name}' is {why}")
        dtypes = sorted({str(parameter.dtype).removeprefix("torch.") for parameter in self._exchanged()})
        if dtypes not in (["float32"], ["float64"]):
            raise InvalidArgument(
                f"TorchClients: the model has parameters of {', '.join(dtypes) or 'no type'}, wanted all float32 or "
                "all float64"
            )
        check_whole("TorchClients", "epochs", self.epochs, 1)
        check_whole("TorchClients", "batch", self.batch, 1)
        check_number("TorchClients", "lr", self.lr, above=0)
        check_number("TorchClients", "momentum", self.momentum, least=0)
        check_number("TorchClients", "proximal", self.proximal, least=0)
        if self.balance is not None:
            check_name("TorchClients", "balance", self.balance, ("logits", "sampling"))
        if self.augment is not None and not callable(self.augment):
            raise InvalidArgument(f"TorchClients: augment is {self.augment!r}, wanted a function of inputs and targets")
        if self.test and len(self.test) != len(self.data):
            raise InvalidArgument(
                f"TorchClients: test has {len(self.test)} entries, wanted (inputs, targets) for each of the "
                f"{len(self.data)} in data"
            )
        if self.metrics is None:
            self.metrics = {"loss": self.loss, "accuracy": _accuracy}
        if not (isinstance(self.metrics, Mapping) and all(isinstance(name, str) for name in self.metrics)):
            raise InvalidArgument(f"TorchClients: metrics is {self.metrics!r}, wanted functions by their names")

    def _exchanged(self) -> list[torch.nn.Parameter]:
        """All parameters but frozen ones of another type than those that are trained."""
        every = list(self.model.parameters())
        trained = {parameter.dtype for parameter in every if parameter.requires_grad}
        return [parameter for parameter in every if parameter.dtype in trained or not trained]

    def __len__(self) -> int:
        return len(self.data) if self.count is None else self.count

    def _of(self, client: int, data: Data) -> tuple[Any, Any]:
        """A party that has only its own data learns its number from the server."""
        return data[0 if len(data) == 1 and self.count is None and not isinstance(data, Mapping) else client]

    def _on_device(self, *batch: Any) -> list[Any]:
        import torch

        device = next(self.model.parameters()).device
        return [each.to(device) if torch.is_tensor(each) else each for each in batch]

    def samples(self, client: int) -> int:
        """How many samples the client has."""
        return len(self._of(client, self.data)[1])

    def layout(self) -> list[list[int]]:
        """The shapes of the parameters that are exchanged, on which a server and its parties must agree."""
        return [list(parameter.shape) for parameter in self._exchanged()]

    def parameters(self) -> np.ndarray:
        """The model's parameters as one flat array."""
        from torch.nn.utils import parameters_to_vector

        return parameters_to_vector(self._exchanged()).detach().cpu().numpy().copy()

    def assign(self, parameters: np.ndarray) -> None:
        """Puts a flat array of parameters into the model."""
        import torch
        from torch.nn.utils import vector_to_parameters

        exchanged = self._exchanged()
        with torch.no_grad():  # Parameters become views of the vector, wherever that is.
            vector_to_parameters(torch.tensor(parameters, device=exchanged[0].device), exchanged)

    def train(self, client: int, parameters: np.ndarray, round: int) -> np.ndarray:
        """The flat parameters after the client's epochs of SGD."""
        import torch

        self.assign(parameters)
        self.model.train()  # it may have been evaluated since the last round
        weights = [w for w in self.model.parameters() if w.requires_grad]
        received = [w.detach().clone() for w in weights] if self.proximal else []
        velocities: list[Any] = [None] * len(weights)
        with seeded(self.model, self.seed, round, client):
            for loss in self._losses(client, np.random.default_rng([self.seed, round, client])):
                # As torch.optim.SGD does it, which takes longer to make than a client of few samples to train.
                gradients = torch.autograd.grad(loss, weights, allow_unused=True)
                with torch.no_grad():
                    for i, (w, gradient) in enumerate(zip(weights, gradients, strict=True)):
                        if gradient is None:
                            continue
                        if self.proximal:
                            gradient = gradient.add(w - received[i], alpha=self.proximal)
                        if self.momentum:
                            before = velocities[i]
                            gradient = gradient if before is None else before.mul_(self.momentum).add_(gradient)
                            velocities[i] = gradient
                        w.add_(gradient, alpha=-self.lr)
        return self.parameters()

    def _losses(self, client: int, random: np.random.Generator) -> Iterator[Any]:
        """Of each batch of each epoch."""
        import torch

        inputs, targets = self._of(client, self.data)
        device, size = self._exchanged()[0].device, len(targets)
        labels = _labels("balance", targets) if self.balance and size else None
        offsets = None
        for _ in range(self.epochs):
            if labels is not None and self.balance == "sampling":
                chances = 1 / np.bincount(labels)[labels]
                order = random.choice(size, size, p=chances / chances.sum())
            else:
                order = random.permutation(size)
            for rows in torch.from_numpy(order).split(self.batch):
                x, y = (each.to(device) if torch.is_tensor(each) else each for each in (inputs[rows], targets[rows]))
                if self.augment:
                    x, y = self.augment(x, y)
                outputs = self.model(x)
                if labels is not None and self.balance == "logits":
                    offsets = self._log_prior(client, outputs) if offsets is None else offsets
                    outputs = outputs + offsets
                yield self.loss(outputs, y)

    def _log_prior(self, client: int, outputs: Any) -> Any:
        if outputs.ndim != 2:
            raise InvalidArgument(
                f"TorchClients: the model gives {list(outputs.shape)}, wanted a logit for each sample and class for "
                "balance='logits'"
            )
        counts = self.label_counts(client, outputs.shape[1]) + 1.0  # A class that the client lacks stays finite.
        return outputs.new_tensor(np.log(counts / counts.sum()))

    def label_counts(self, client: int, classes: int) -> np.ndarray:
        """How many of the client's samples each class has."""
        counts = np.bincount(_labels("counting labels", self._of(client, self.data)[1]), minlength=classes)
        if counts.size > classes:
            raise InvalidArgument(
                f"TorchClients: client {client} has the label {counts.size - 1}, wanted one below {classes}"
            )
        return counts

    def evaluate(self, client: int, parameters: np.ndarray) -> tuple[int, Mapping[str, float]]:
        """The number of the client's test samples, and the mean of each metric over them."""
        import torch

        assert self.metrics is not None
        self.assign(parameters)
        self.model.eval()
        inputs, targets = self._of(client, self.test) if self.test else ((), ())
        means = dict.fromkeys(self.metrics, 0.0)
        with torch.no_grad():
            for begin in range(0, len(targets), _TEST_BATCH):
                x, y = self._on_device(inputs[begin : begin + _TEST_BATCH], targets[begin : begin + _TEST_BATCH])
                outputs = self.model(x)
                for name, metric in self.metrics.items():
                    means[name] += float(metric(outputs, y)) * len(y) / len(targets)
        return len(targets), means

    def fisher(self, client: int, parameters: np.ndarray, round: int, samples: int) -> np.ndarray:
        """The diagonal of the Fisher information: the mean squared gradient of the loss, over at most so many samples.

        Class numbers are drawn from the model's own prediction; other targets are taken from the data.
        """
        import torch

        self.assign(parameters)
        self.model.eval()
        inputs, targets = self._of(client, self.data)
        squares = {w: torch.zeros_like(w) for w in self._exchanged()}
        weights = [w for w in squares if w.requires_grad]
        rows = np.random.default_rng([self.seed, round, client, 1]).permutation(len(targets))[:samples]
        with seeded(self.model, self.seed, round, client, 1):
            for row in rows.tolist():
                x, y = self._on_device(inputs[row : row + 1], targets[row : row + 1])
                outputs = self.model(x)
                if _are_classes(y) and outputs.ndim == 2 and outputs.isfinite().all():
                    y = outputs.detach().softmax(1).multinomial(1)[0]
                gradients = torch.autograd.grad(self.loss(outputs, y), weights, allow_unused=True)
                for w, gradient in zip(weights, gradients, strict=True):
                    if gradient is not None:
                        squares[w].addcmul_(gradient, gradient, value=1 / len(rows))
        return torch.cat([square.reshape(-1) for square in squares.values()]).cpu().numpy()


@contextmanager
def seeded(model: torch.nn.Module, *numbers: int) -> Iterator[None]:
    """Inside, torch's random numbers depend on `numbers` alone, and not on what else the process has trained."""
    import torch

    device, seed = next(model.parameters()).device, int(np.random.SeedSequence(numbers).generate_state(1)[0])
    generators = [torch.default_generator]
    if device.type == "cuda":
        generators += torch.cuda.default_generators[device.index : device.index + 1]
    states = [generator.get_state() for generator in generators]
    try:
        for generator in generators:
            generator.manual_seed(seed)
        yield
    finally:
        for generator, state in zip(generators, states, strict=True):
            generator.set_state(state)


def _are_classes(targets: Any) -> bool:
    return hasattr(targets, "is_floating_point") and targets.ndim == 1 and not targets.is_floating_point()


def _labels(purpose: str, targets: Any) -> np.ndarray:
    if not _are_classes(targets) or (targets < 0).any():
        came = f"{getattr(targets, 'dtype', type(targets).__name__)}{list(getattr(targets, 'shape', ()))}"
        raise InvalidArgument(
            f"TorchClients: targets are {came}, wanted a non-negative class index for each sample for {purpose}"
        )
    return targets.cpu().numpy().astype(np.int64)


def _accuracy(outputs: Any, targets: Any) -> Any:
    if targets.is_floating_point() or outputs.ndim != targets.ndim + 1:
        raise InvalidArgument(
            f"TorchClients: targets are {targets.dtype}{list(targets.shape)}, wanted class numbers for the accuracy, "
            "or other metrics such as metrics={'loss': loss}"
        )
    return (outputs.argmax(1) == targets).float().mean()
