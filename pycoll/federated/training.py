"""Calls the clients' methods with the arrays that they expect, and notices when they change frozen weights."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np

from ..errors import InvalidArgument
from .clients import is_customized
from .schema import Schema
from .shared_model import HOW_TO_AVERAGE


class Training:
    """Gives each call its own copy of the parameters, and the next call the federation's frozen weights again."""

    def __init__(self, clients: Any, schema: Schema) -> None:
        self._clients, self._schema, self._model = clients, schema, schema.model

    def train(self, client: int, parameters: np.ndarray, round: int) -> np.ndarray:
        """The parameters after the client's training, as they travel.

        Raises InvalidArgument if it has trained shared frozen weights.
        """
        model, given = self._model, self._given(parameters)
        try:
            trained = np.asarray(self._clients.train(client, own := given.copy(), round), self._schema.dtype)
            if model.layout and model.kept and self._is_short(given) and model.kept.changed():  # in a forward pass
                given, trained = model.kept.added_to(given), model.layout.read(model.layout.with_frozen)
            if model.layout and trained.shape == given.shape and not self._is_short(given):
                self._check_frozen(client, trained, given, own)
            return shaped(client, "trained parameters", model.exchanged(trained), parameters.size, self._schema.dtype)
        finally:
            self._undo(given, parameters)

    @contextmanager
    def lent(self, parameters: np.ndarray) -> Iterator[np.ndarray]:
        """A client's own copy, for methods other than train()."""
        given = self._given(parameters)
        try:
            yield given.copy()
        finally:
            self._undo(given, parameters)
            if self._is_short(given) and self._model.kept:
                self._model.kept.restore(self._model.kept.changed())

    def _given(self, parameters: np.ndarray) -> np.ndarray:
        """It has the frozen weights only if the client may use them, since they can be large."""
        model = self._model
        if not (model.layout and model.base and model.shows_frozen):
            return parameters
        may_use = is_customized(self._clients) or model.layout.unfrozen()
        return model.base.added_to(parameters) if may_use else parameters

    def _is_short(self, array: np.ndarray) -> bool:
        return array.size < max(self._model.lengths(), default=0)

    def _undo(self, given: np.ndarray, parameters: np.ndarray) -> None:
        """A change of frozen weights in the model would reach other clients without clipping or noise."""
        if self._model.layout and given is not parameters:
            self._model.layout.write(given)

    def _check_frozen(self, client: int, trained: np.ndarray, given: np.ndarray, own: np.ndarray) -> None:
        """Refuses changes of which the server takes no updates, or drops them with a warning."""
        model = self._model
        assert model.layout is not None
        if not (changed := model.layout.changes(trained, given)):
            return
        # A private client that left the round would reveal something about its data that no noise hides.
        if model.is_shared and not self._schema.method.privacy and not self._is_indiscriminate(changed, given, own):
            raise InvalidArgument(
                f"Federation.run: client {client} has changed frozen {changed[0]!r}, wanted it constant; "
                f"{HOW_TO_AVERAGE}, and frozen='local' drops such changes"
            )
        model.warn_once(f"a client changes frozen {changed[0]!r}, whose updates are dropped; {HOW_TO_AVERAGE}")
        model.layout.freeze_again()

    def _is_indiscriminate(self, changed: list[str], given: np.ndarray, own: np.ndarray) -> bool:
        """Whether the client has worked on the flat array as a whole, as with noise or scaling, and not on the model.

        Such a client does not mean to train the frozen weights. own: its copy of `given`, which the model may view.
        """
        layout = self._model.layout
        assert layout is not None
        spans = layout.spans(layout.with_frozen)
        is_spared = any(given[spans[name]].any() for name in set(layout.frozen).difference(changed))
        if is_spared or layout.unfrozen() or self._is_short(own):
            return False
        return bool(layout.changes(own, given)) or not layout.changes(layout.read(layout.with_frozen), given)


def shaped(client: int, what: str, given: Any, count: int, dtype: Any = np.float64) -> np.ndarray:
    array = np.asarray(given, dtype)
    if array.shape != (count,):
        raise InvalidArgument(f"federated: client {client} {what} {list(array.shape)}, wanted [{count}]")
    return array
