"""Error feedback that belongs to a model rather than to its optimizer: of compress_fsdp, and of the DDP hook."""

import weakref
from collections.abc import Iterable
from itertools import chain
from typing import Any

import torch

_by_part: weakref.WeakValueDictionary[int, ModelFeedback] = weakref.WeakValueDictionary()  # by id()


class ModelFeedback:
    """A state that a Snapshot of the model finds and saves without being given it."""

    _has_names = True

    def _attach(self, parts: Iterable[torch.nn.Module | torch.Tensor]) -> None:
        self._parts = list(parts)  # They must keep their ids while this lives.
        _by_part.update(dict.fromkeys(map(id, self._parts), self))


def feedback_of(stateful: Iterable[Any]) -> list[ModelFeedback]:
    """Returns the ModelFeedbacks of the models among `stateful`, in the order of their modules and parameters."""
    models = [each for each in stateful if isinstance(each, torch.nn.Module)] if _by_part else []
    parts = (part for model in models for part in chain(model.modules(), model.parameters()))
    return list(dict.fromkeys(state for part in parts if (state := _by_part.get(id(part)))))


def has_names(feedback: ModelFeedback) -> bool:
    """Returns whether the feedback knows its parameters' names, without which it cannot be saved."""
    return feedback._has_names
