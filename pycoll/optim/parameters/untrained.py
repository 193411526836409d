"""Finds a model's tensors that its optimizer does not train: buffers and frozen layers."""

import weakref
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch

from ...training.state.modules import holders_of, members_of, outermost

#: A module's list of the names that DistributedDataParallel leaves to each rank.
IGNORED = "_ddp_params_and_buffers_to_ignore"


@dataclass(frozen=True)
class Entry:
    """A buffer or untrained parameter, identified by module and attribute name, since a script may reassign it.

    trainable: the ids of parameters in the same layer that require a gradient, but were not given to the pycoll
        optimizer. Another optimizer may train such a layer, on each rank alone.
    """

    name: str
    module: weakref.ref[torch.nn.Module]
    attribute: str
    is_buffer: bool
    trainable: frozenset[int]

    @property
    def tensor(self) -> torch.Tensor | None:
        return getattr(self.module(), self.attribute, None)

    @property
    def is_shared(self) -> bool:
        """Whether this is a buffer that should be equal on all ranks, since no other optimizer may train its layer."""
        return self.is_buffer and not self.trainable

    @property
    def is_running(self) -> bool:
        """Whether this is a running statistic, such as BatchNorm's, which a step either updates or uses, never both."""
        return self.is_buffer and hasattr(self.module(), "track_running_stats")

    @property
    def is_only_written(self) -> bool:
        """Whether it is a running statistic in training mode, which has no effect on a gradient."""
        return self.is_running and getattr(self.module(), "training", False)


class Layer(NamedTuple):
    """A module that the ranks train together.

    known: the names of the buffers that it had when find_untrained() ran, and the names that DistributedDataParallel is
        told to ignore. Any other buffer was registered later.
    """

    path: str
    module: weakref.ref[torch.nn.Module]
    known: frozenset[str]


def late_buffers(layers: dict[str, Layer]) -> dict[str, Entry]:
    """Returns the buffers that the layers have registered since find_untrained(), for example in a forward pass."""
    return {
        key + attribute: Entry(_join(path, attribute), ref, attribute, True, frozenset())
        for key, (path, ref, known) in layers.items()
        if (module := ref()) is not None
        for attribute, _ in members_of(module, "_buffers")
        if attribute not in known
    }


def find_untrained(
    trained: Sequence[torch.Tensor], given: Sequence[torch.Tensor]
) -> tuple[dict[str, Entry], dict[str, Layer]]:
    """Finds the model that holds the `given` parameters, and returns two dicts that describe it.

    The first has its buffers and untrained parameters. The second has the modules that the ranks train together.

    Each key is a path that starts at a given parameter, not at the model's root. So it is the same on a rank whose
    model is wrapped in a further module, as by torch.compile.
    """
    numbers = {id(parameter): i for i, parameter in enumerate(given)}
    skipped = {id(each) for each in (*trained, *(each for each in given if each.requires_grad))}
    holders = holders_of(given)
    holder_ids, paths, ignored = set(map(id, holders)), {}, set()
    for model in outermost(holders):
        for path, module in model.named_modules():
            paths[id(module)] = path
            ignored |= {_join(path, name) for name in vars(module).get(IGNORED, ())}

    def entries_of(module: torch.nn.Module, trainable: frozenset[int]) -> Iterator[Entry]:
        for kind in ("_parameters", "_buffers"):
            for attribute, tensor in members_of(module, kind):
                name, is_buffer = _join(paths.get(id(module), ""), attribute), kind == "_buffers"
                if name not in ignored and (is_buffer or (tensor is not None and id(tensor) not in skipped)):
                    own = frozenset([id(tensor)] if not is_buffer and tensor.requires_grad else [])
                    yield Entry(name, weakref.ref(module), attribute, is_buffer, trainable or own)

    found: list[tuple[str, str, Entry]] = []
    layers: list[tuple[str, str, Layer]] = []

    def add(key: str, module: torch.nn.Module, trainable: frozenset[int]) -> None:
        found.extend((key + entry.attribute, entry.name, entry) for entry in entries_of(module, trainable))
        if not trainable:
            path = paths.get(id(module), "")
            known = {name for name, _ in members_of(module, "_buffers")}
            known |= {name.rpartition(".")[2] for name in ignored if name.rpartition(".")[0] == path}
            layers.append((key, _join(path, ""), Layer(path, weakref.ref(module), frozenset(known))))

    for holder in holders:
        start = min((numbers[id(each)], name) for name, each in holder.named_parameters() if id(each) in numbers)
        add(f"{start} ", holder, frozenset())
        for name, layer in members_of(holder, "_modules"):
            if layer is not None and id(layer) not in holder_ids:
                trainable = frozenset(id(each) for each in layer.parameters() if each.requires_grad)
                for path, module in layer.named_modules(prefix=name):
                    add(f"{start} {path}.", module, trainable)
    return _by_key(found), _by_key(layers)


def _by_key[Value](found: list[tuple[str, str, Value]]) -> dict[str, Value]:
    """Returns the values by unique keys, and drops ambiguous ones. found: (key, name in the model, value)."""
    counts = Counter(key for key, _, _ in found)  # Layers with a tied weight differ only in their paths.
    keyed = [(key if counts[key] == 1 else f"{key} {name}", value) for key, name, value in found]
    counts = Counter(key for key, _ in keyed)  # Ranks could not tell two like modules around one layer apart.
    return {key: value for key, value in keyed if counts[key] == 1}


def _join(path: str, name: str) -> str:
    return f"{path}.{name}" if path else name
