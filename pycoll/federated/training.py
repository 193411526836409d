"""Calls the clients' methods with the arrays that they expect, and detects changes to unexchanged tensors."""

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
    """Calls the clients with their own copy of the parameters, and restores the frozen weights after each call."""

    def __init__(self, clients: Any, schema: Schema) -> None:
        self._clients, self._schema, self._model = clients, schema, schema.model

    def train(self, client: int, parameters: np.ndarray, round: int) -> np.ndarray:
        """Trains a client, and returns the part of its new parameters that rounds exchange.

        Raises InvalidArgument if the client has changed frozen weights, or buffers that are neither averaged nor local.
        """
        model, given = self._model, self._client_input(parameters)
        layout = model.layout
        try:
            with self._checking_for_changes(client, given):
                trained = np.asarray(
                    self._clients.train(client, client_copy := given.copy(), round), self._schema.dtype
                )
            if model.kept and self._lacks_frozen(given) and model.kept.changed():  # in a forward pass
                given = model.kept.added_to(given)
            if layout and layout.frozen and not self._lacks_frozen(given):
                changed = layout.changes(trained, given) if trained.shape == given.shape else []
                if not (changed or layout.has_frozen):  # The result need not show what became of the model.
                    changed = layout.changes(layout.read(layout.with_frozen), given)
                if changed:
                    self._reject_frozen_changes(client, changed, given, client_copy)
            return shaped(client, "trained parameters", model.exchanged(trained), parameters.size, self._schema.dtype)
        finally:
            self._restore_frozen(given, parameters)

    @contextmanager
    def lent(self, parameters: np.ndarray, client: int | None) -> Iterator[np.ndarray]:
        """Yields a copy of the parameters to pass to a clients' method other than train(), such as evaluate().

        On exit, it restores the model's frozen weights.
        client: the client's number, or None if the server evaluates.
        """
        given = self._client_input(parameters)
        try:
            with self._checking_for_changes(client, given):
                yield given.copy()
        finally:
            self._restore_frozen(given, parameters)
            if self._lacks_frozen(given) and self._model.kept:
                self._model.kept.restore(self._model.kept.changed())

    @contextmanager
    def _checking_for_changes(self, client: int | None, given: np.ndarray) -> Iterator[None]:
        """Raises InvalidArgument if the block changes model tensors that are neither exchanged nor restored afterwards.

        Such a change would stay in this process's model, and reach the other clients that share the model.
        """
        clients, layout = self._clients, self._model.layout
        if not layout:
            with clients._keeping_other_weights() if isinstance(clients, KerasClients) else nullcontext():
                yield
            return
        restored = layout.names if self._lacks_frozen(given) and not self._model.kept else layout.with_frozen
        before = layout.checksums(restored)
        with layout.buffers.of_client(layout.model, len(clients) if client is None else client):
            yield
        if changed := [name for name, now in layout.checksums(restored).items() if before.get(name, now) != now]:
            trainer = "the server's evaluation" if client is None else f"client {client}"
            hint = HOW_TO_AVERAGE if changed[0] in layout.frozen else "let it require a gradient to exchange it"
            raise InvalidArgument(
                f"Federation.run: {trainer} has changed frozen {changed[0]!r}, wanted it constant; {hint}"
            )

    def _client_input(self, parameters: np.ndarray) -> np.ndarray:
        """Returns the flat parameters to pass to a client.

        Frozen weights can be large, so they are inserted only if user code may see the array or has unfrozen a weight.
        """
        model = self._model
        if not (model.layout and model.base and model.shows_frozen):
            return parameters
        may_use = is_customized(self._clients) or model.layout.unfrozen()
        return model.base.added_to(parameters) if may_use else parameters

    def _lacks_frozen(self, array: np.ndarray) -> bool:
        return array.size < max(self._model.lengths(), default=0)

    def _restore_frozen(self, given: np.ndarray, parameters: np.ndarray) -> None:
        """Resets the model's frozen weights, since a change would reach other clients without clipping or noise."""
        if self._model.layout and given is not parameters:
            self._model.layout.write(given)

    def _reject_frozen_changes(
        self, client: int, changed: list[str], given: np.ndarray, client_copy: np.ndarray
    ) -> None:
        """Handles a client's changes to frozen weights: raises InvalidArgument, or discards them with a warning."""
        model = self._model
        assert model.layout is not None
        # A private client that left the round would reveal something about its data that no noise hides.
        if not self._schema.method.privacy and not self._changed_whole_array(changed, given, client_copy):
            raise InvalidArgument(
                f"Federation.run: client {client} has changed frozen {changed[0]!r}, wanted it constant; "
                f"{HOW_TO_AVERAGE}"
            )
        model.warn_once(f"a client changes frozen {changed[0]!r}, whose updates are dropped; {HOW_TO_AVERAGE}")
        model.layout.freeze_again()

    def _changed_whole_array(self, changed: list[str], given: np.ndarray, client_copy: np.ndarray) -> bool:
        """Returns whether a client changed frozen weights only by a change to its whole flat array, such as noise.

        Such a client does not mean to train the frozen weights.

        changed: the names of the frozen tensors that have changed.
        given: the flat array before training.
        client_copy: the client's copy of `given`, whose memory the model's tensors may share.
        """
        layout = self._model.layout
        assert layout is not None
        spans = layout.spans(layout.with_frozen)
        is_spared = any(given[spans[name]].any() for name in set(layout.frozen).difference(changed))
        if is_spared or layout.unfrozen() or self._lacks_frozen(client_copy):
            return False
        return bool(layout.changes(client_copy, given)) or not layout.changes(layout.read(layout.with_frozen), given)


def shaped(client: int, what: str, given: Any, count: int, dtype: Any = np.float64) -> np.ndarray:
    array = np.asarray(given, dtype)
    if array.shape != (count,):
        raise InvalidArgument(f"federated: client {client} {what} {list(array.shape)}, wanted [{count}]")
    return array
