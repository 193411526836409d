"""Error-feedback state that belongs to a model rather than to its optimizer, as in compress_fsdp and the DDP hook."""

import weakref
from collections.abc import Iterable
from itertools import chain
from typing import Any

import torch

_feedback_by_part_id: weakref.WeakValueDictionary[int, ModelFeedback] = weakref.WeakValueDictionary()  # by id()


class ModelFeedback:
    """Base class of error-feedback state that is attached to a model, so that a Snapshot of the model saves it too."""

    _has_names = True

    def _attach(self, parts: Iterable[torch.nn.Module | torch.Tensor]) -> None:
        self._parts = list(parts)  # They must keep their ids while this lives.
        _feedback_by_part_id.update(dict.fromkeys(map(id, self._parts), self))


def feedback_of(stateful: Iterable[Any]) -> list[ModelFeedback]:
    """Returns the ModelFeedbacks of the models among `stateful`, in the order of their modules and parameters."""
    models = [each for each in stateful if isinstance(each, torch.nn.Module)] if _feedback_by_part_id else []
    parts = (part for model in models for part in chain(model.modules(), model.parameters()))
    return list(dict.fromkeys(state for part in parts if (state := _feedback_by_part_id.get(id(part)))))


def has_names(feedback: ModelFeedback) -> bool:
    """Returns whether the feedback knows its parameters' names, without which it cannot be saved."""
    return feedback._has_names
