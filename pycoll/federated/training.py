"""Calls the clients' methods with the arrays that they expect, and notices when they change what does not travel."""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

import numpy as np

from ..errors import InvalidArgument
from .clients import is_customized
from .keras_clients import KerasClients
from .schema import Schema
from .shared_model import HOW_TO_AVERAGE


class Training:
    """Gives each call its own copy of the parameters, and the next call the federation's frozen weights again."""

    def __init__(self, clients: Any, schema: Schema) -> None:
        self._clients, self._schema, self._model = clients, schema, schema.model

    def train(self, client: int, parameters: np.ndarray, round: int) -> np.ndarray:
        """The parameters after the client's training, as they travel.

        Raises InvalidArgument if it has changed frozen weights, or buffers that have no role.
        """
        model, given = self._model, self._given(parameters)
        layout = model.layout
        try:
            with self._guarding(client, given):
                trained = np.asarray(self._clients.train(client, own := given.copy(), round), self._schema.dtype)
            if model.kept and self._is_short(given) and model.kept.changed():  # in a forward pass
                given = model.kept.added_to(given)
            if layout and layout.frozen and not self._is_short(given):
                changed = layout.changes(trained, given) if trained.shape == given.shape else []
                if not (changed or layout.has_frozen):  # The result need not show what became of the model.
                    changed = layout.changes(layout.read(layout.with_frozen), given)
                if changed:
                    self._refuse_frozen(client, changed, given, own)
            return shaped(client, "trained parameters", model.exchanged(trained), parameters.size, self._schema.dtype)
        finally:
            self._undo(given, parameters)

    @contextmanager
    def lent(self, parameters: np.ndarray, client: int | None) -> Iterator[np.ndarray]:
        """A client's own copy, for methods other than train(). client: None for the server."""
        given = self._given(parameters)
        try:
            with self._guarding(client, given):
                yield given.copy()
        finally:
            self._undo(given, parameters)
            if self._is_short(given) and self._model.kept:
                self._model.kept.restore(self._model.kept.changed())

    @contextmanager
    def _guarding(self, client: int | None, given: np.ndarray) -> Iterator[None]:
        """Raises InvalidArgument for changes that would stay in this process's model, and reach its other clients."""
        clients, layout = self._clients, self._model.layout
        if not layout:
            with clients._keeping_other_weights() if isinstance(clients, KerasClients) else nullcontext():
                yield
            return
        restored = layout.names if self._is_short(given) and not self._model.kept else layout.with_frozen
        before = layout.checksums(restored)
        with layout.buffers.of_client(layout.model, len(clients) if client is None else client):
            yield
        if changed := [name for name, now in layout.checksums(restored).items() if before.get(name, now) != now]:
            trainer = "the server's evaluation" if client is None else f"client {client}"
            how = HOW_TO_AVERAGE if changed[0] in layout.frozen else "let it require a gradient to exchange it"
            raise InvalidArgument(
                f"Federation.run: {trainer} has changed frozen {changed[0]!r}, wanted it constant; {how}"
            )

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

    def _refuse_frozen(self, client: int, changed: list[str], given: np.ndarray, own: np.ndarray) -> None:
        """Raises InvalidArgument for these changes, or drops them with a warning."""
        model = self._model
        assert model.layout is not None
        # A private client that left the round would reveal something about its data that no noise hides.
        if not self._schema.method.privacy and not self._is_indiscriminate(changed, given, own):
            raise InvalidArgument(
                f"Federation.run: client {client} has changed frozen {changed[0]!r}, wanted it constant; "
                f"{HOW_TO_AVERAGE}"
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
