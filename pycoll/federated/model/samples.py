"""One client's data as batches of inputs and targets, whether it is tensors, a tokenizer's output or a DataLoader."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from numbers import Number
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset, default_collate

from ...errors import InvalidArgument

Batch = tuple[Any, Any]  # inputs and targets; the latter may be None


class Samples:
    """One client's data, read as batches.

    Tensors and map-style data sets are cut into batches here. Any other data counts as batched already (`is_batched`),
    and is only iterated.
    is_keyed: whether the data is dict(x=, y=), which is converted to (inputs, targets).
    """

    def __init__(self, data: Any, batch: int, *, is_keyed: bool = False) -> None:
        self.is_keyed = is_keyed
        if is_keyed:
            data = _as_tensor_if_numeric("x", data["x"]), _as_tensor_if_numeric("y", data["y"])
        if isinstance(data, IterableDataset):
            data = DataLoader(data, batch)
        if isinstance(data, Iterator) or not (isinstance(data, Iterable) or hasattr(data, "__getitem__")):
            raise InvalidArgument(
                f"TorchClients: a client's data is a {type(data).__name__}, wanted what can be read in every round: "
                "(inputs, targets), a dict of tensors, a Dataset, a DataLoader or a list of batches"
            )
        self._data = data
        has_records = _is_list_of_records(data)
        self.is_batched = not (data and _is_sample(data[0])) if has_records else not hasattr(data, "__getitem__")
        is_whole = not has_records and isinstance(data, (tuple, list, Mapping, torch.Tensor))
        self._as_one_batch = _split_inputs_and_targets(data) if is_whole else None

    def __len__(self) -> int:
        data = self._data
        if not self.is_batched:
            return rows_of(self._as_one_batch) if self._as_one_batch else len(data)
        if isinstance(data, DataLoader) and data.batch_size:
            source: Any = data.dataset if isinstance(data.dataset, IterableDataset) else data.sampler
            if hasattr(source, "__len__"):
                return len(source)
        return sum(map(rows_of, self.in_order(1)))

    @property
    def is_plain(self) -> bool:
        """Whether the inputs are one tensor or array."""
        return self._as_one_batch is not None and not isinstance(self._as_one_batch[0], (tuple, list, Mapping))

    @property
    def is_pair(self) -> bool:
        """Whether the data is (inputs, targets), and the inputs are one tensor or array."""
        return self.is_plain and isinstance(self._data, (tuple, list)) and len(self._data) == 2

    def on_device(self, batch: Batch, device: torch.device) -> Batch:
        """Moves a batch to the device. For (inputs, targets) data that is there already, it returns the same object."""
        columns: list[Any] = []
        _map(columns.append, batch)
        if self.is_pair and all(each.device == device for each in columns if torch.is_tensor(each)):
            return batch
        return _map(lambda each: each.to(device) if torch.is_tensor(each) else each, batch)

    def take(self, rows: torch.Tensor | slice) -> Batch:
        if self._as_one_batch:
            return _take(self._as_one_batch, rows)
        numbers = range(len(self))[rows] if isinstance(rows, slice) else rows.tolist()
        samples = [_with_tensors(self._data[row]) for row in numbers]
        try:
            return _split_inputs_and_targets(default_collate(samples))
        except (RuntimeError, TypeError) as error:
            raise InvalidArgument(
                f"TorchClients: samples do not make a batch ({error}), wanted tensors of equal shapes or a DataLoader "
                "with a collate_fn"
            ) from error

    def in_order(self, batch: int) -> Iterator[Batch]:
        """Returns the batches without shuffling. Data that is batched already keeps its own batch size."""
        if self.is_batched:
            return map(_split_inputs_and_targets, self._data)
        return (self.take(slice(begin, begin + batch)) for begin in range(0, len(self), batch))

    def singly(self, random: np.random.Generator, most: int) -> list[Batch]:
        """Returns up to `most` batches of one sample: random ones, or the first of data that is batched already."""
        if not self.is_batched:
            return [self.take(slice(row, row + 1)) for row in random.permutation(len(self))[:most].tolist()]
        rows = (_take(batch, slice(row, row + 1)) for batch in self.in_order(1) for row in range(rows_of(batch)))
        return list(islice(rows, most))

    def labels(self, purpose: str) -> np.ndarray:
        """Returns the class of each sample. Raises InvalidArgument, naming `purpose`, if targets are not classes."""
        pieces = [np.zeros(0, np.int64)]
        for _, targets in [self._as_one_batch] if self._as_one_batch else self.in_order(64):
            if not are_classes(targets) or (targets < 0).any():
                got = f"{getattr(targets, 'dtype', type(targets).__name__)}{list(getattr(targets, 'shape', ()))}"
                raise InvalidArgument(
                    f"TorchClients: targets are {got}, wanted a non-negative class index for each sample for {purpose}"
                )
            pieces.append(targets.cpu().numpy().astype(np.int64))
        return np.concatenate(pieces)


def are_classes(targets: Any) -> bool:
    return torch.is_tensor(targets) and targets.ndim == 1 and not targets.is_floating_point()


def rows_of(batch: Batch) -> int:
    inputs, targets = batch
    if isinstance(targets, list) and targets and isinstance(targets[0], Mapping):  # as in object detection
        return len(targets)
    columns: list[Any] = []
    _map(columns.append, (targets, inputs))
    return next((len(column) for column in columns if _has_rows(column)), 0)


def _is_sample(record: Any) -> bool:
    """Returns whether an item of a data list is one sample, not a batch: it has a scalar target or 1-D input_ids."""
    inputs, targets = _split_inputs_and_targets(record)
    tokens = inputs.get("input_ids") if isinstance(inputs, Mapping) else None
    return isinstance(targets, Number) or getattr(targets, "ndim", 1) == 0 or getattr(tokens, "ndim", 2) == 1


def _is_list_of_records(data: Any) -> bool:
    """Returns whether the data is a list of batches or of samples.

    The entries of a list [inputs, targets], by contrast, differ in kind or are tensors.
    """
    if not isinstance(data, list):
        return False
    are_dicts = all(isinstance(each, Mapping) and each.keys() == data[0].keys() for each in data)
    return are_dicts or all(isinstance(each, (tuple, list)) for each in data)


def _split_inputs_and_targets(batch: Any) -> Batch:
    """Splits a batch into inputs and targets.

    A dict keeps its labels among the inputs, because some models need them in their forward pass.
    """
    batch = _with_tensors(batch)
    if isinstance(batch, Mapping):
        return batch, batch.get("labels", batch.get("label"))
    if not isinstance(batch, (tuple, list)):
        return batch, None
    if len(batch) == 1:
        return _split_inputs_and_targets(batch[0])
    *inputs, targets = batch
    if isinstance(targets, list) or isinstance(inputs[0], Mapping):
        targets = _as_tensor_if_numeric("targets", targets)
    return inputs[0] if len(inputs) == 1 else tuple(inputs), targets


def _with_tensors(batch: Any) -> Any:
    """Converts the lists in a batch's dict to tensors, since a tokenizer returns lists by default."""
    if isinstance(batch, (tuple, list)) and batch and isinstance(batch[0], Mapping):
        return (_with_tensors(batch[0]), *batch[1:])
    return (
        {name: _as_tensor_if_numeric(name, each) for name, each in batch.items()}
        if isinstance(batch, Mapping)
        else batch
    )


def _as_tensor_if_numeric(name: str, values: Any) -> Any:
    first = values
    while isinstance(first, (list, np.ndarray)) and _has_rows(first) and len(first):
        first = first[0]
    if first is values or not isinstance(first, Number):
        return values
    try:
        return torch.as_tensor(values)
    except ValueError:
        raise InvalidArgument(
            f"TorchClients: the rows of {name!r} differ in length, wanted padded ones or a DataLoader that pads them"
        ) from None


def _has_rows(column: Any) -> bool:
    return hasattr(column, "__len__") and getattr(column, "ndim", 1) > 0 and not isinstance(column, str)


def _take(batch: Batch, rows: torch.Tensor | slice) -> Batch:
    def take_rows(column: Any) -> Any:
        if type(column) in (list, tuple) and not isinstance(rows, slice):
            return [column[row] for row in rows.tolist()]
        is_scalar = isinstance(column, str) or getattr(column, "ndim", 1) == 0
        return column[rows] if hasattr(column, "__getitem__") and not is_scalar else column

    return _map(take_rows, batch)


def _map(function: Callable[[Any], Any], nest: Any) -> Any:
    """Applies a function to each column of a nested batch. A list of strings is one column."""
    if type(nest) is torch.Tensor:
        return function(nest)
    if type(nest) in (tuple, list) and not (nest and isinstance(nest[0], str)):
        return type(nest)([_map(function, each) for each in nest])
    if isinstance(nest, dict) or (isinstance(nest, Mapping) and not hasattr(nest, "shape")):
        return {name: function(each) if _is_metadata(each) else _map(function, each) for name, each in nest.items()}
    return function(nest)


def _is_metadata(column: Any) -> bool:
    """Returns whether a column is a list with plain values for each sample, such as its words or their offsets."""
    if not isinstance(column, list):
        return False
    leaves: list[Any] = []
    _map(leaves.append, column[:1])
    return not any(map(torch.is_tensor, leaves))
