"""The federation's parameters and optimizer state, in the forms that clients, programs and state dicts get."""

import copy
import zlib
from collections.abc import Callable
from typing import Any

import numpy as np

from ..errors import InvalidArgument
from ..training.state.state_dicts import Entries
from .bounds import finite_step
from .model_entry import ModelEntry, entry_of
from .schema import Schema
from .shared_model import Sizes


class GlobalModel:
    """The global parameters, and the server's optimizer.

    `exact` holds the parameters, in float64 on the server. `rounded` holds them in the clients' dtype: it is sent to
    the clients, and the user's program may write to it.
    """

    def __init__(self, schema: Schema, parameters: np.ndarray, *, is_server: bool) -> None:
        self._schema, self._model, self._is_server = schema, schema.model, is_server
        self.rounded = parameters
        self.exact = parameters.astype(np.float64) if is_server else parameters
        self.optimizer = copy.deepcopy(schema.method.optimizer)  # Federations must not share its state.
        self._user_array: np.ndarray | None = None  # `rounded` with frozen weights, if the program has asked for it
        # The digest of the local frozen weights in `_user_array`, unless that was assigned
        self._user_frozen_digest: int | None = None
        self._user_may_have_written = False  # The program may have written to `rounded`.

    def shown(self) -> np.ndarray:
        """Returns the array for Federation.parameters, in the form of the clients' parameters(). It may be modified."""
        model, self._user_may_have_written = self._model, True
        if not (model.base and model.shows_frozen) or self.rounded.size == max(model.lengths()):
            return self.rounded
        if not model.is_shared:  # The model's frozen weights may have changed since the last access.
            self._merge_user_array()
        if self._user_array is None:
            self._user_array = model.base.added_to(self.rounded)
            self._user_frozen_digest = None if model.is_shared else self._digest_of_frozen(self._user_array)
        return self._user_array

    def assign(self, parameters: np.ndarray) -> None:
        """Sets the parameters from an array like that of shown(). Raises InvalidArgument for a wrong shape or dtype."""
        array = np.asarray(parameters)
        taken = self._model.completed(array) if array.ndim == 1 and array.dtype.kind in "fiu" else None
        if taken is None or taken.size != self._schema.count:
            raise InvalidArgument(
                f"Federation.parameters: got {array.dtype}{list(array.shape)}, wanted a flat array of "
                f"{self.shown().size} numbers as the clients' parameters() gives it"
            )
        self.rounded, self._user_may_have_written = np.ascontiguousarray(taken, self._schema.dtype), True
        self._user_array, self._user_frozen_digest = array if array.size > taken.size else None, None

    def written(self) -> np.ndarray:
        """Returns the exchanged parameters, including any writes of the user's program to the result of shown()."""
        return self.rounded if self._user_array is None else self._model.exchanged(self._user_array)

    def receive(self, parameters: np.ndarray) -> None:
        """Replaces the parameters with the server's result."""
        self.exact, self.rounded, self._user_array = parameters, parameters, None

    def step(self, update: np.ndarray, scratch: np.ndarray | None) -> bool:
        """Applies an update with finite_step(), and returns whether a step was taken."""
        if stepped := finite_step(self.optimizer, self.exact, update, self._schema, scratch):
            (self.exact, self.rounded), self._user_array, self._user_may_have_written = stepped, None, False
        return bool(stepped)

    def take_writes(self) -> np.ndarray | None:
        """Copies into `exact` what the user's program on the server has written to Federation.parameters.

        Returns that array if the program has changed shared frozen weights in it, and otherwise None.
        """
        kept, shown = self._model.kept, self._merge_user_array()
        if self._user_may_have_written and self._is_server:
            self.exact = self._exact_with_user_writes(self.rounded)
        return shown if self._is_server and shown is not None and kept and kept.differ_from(shown) else None

    def follow_layout(self) -> None:
        """Extends the parameters and optimizer state by the frozen weights, if rounds now exchange these too."""
        if self.exact.size != self._schema.count:
            self._convert_to_current_layout()

    def _exact_with_user_writes(self, rounded: np.ndarray) -> np.ndarray:
        """Returns `exact` with the elements that the user's program has overwritten in `rounded`.

        The other elements keep their float64 precision.
        """
        is_written = self.exact.astype(rounded.dtype, copy=False) != rounded
        return np.where(is_written, rounded, self.exact) if is_written.any() else self.exact

    def _merge_user_array(self) -> np.ndarray | None:
        model, shown, self._user_array = self._model, self._user_array, None
        if shown is not None:
            self.rounded = model.exchanged(shown).astype(self._schema.dtype, copy=False)
            differs = self._is_server and model.base and not model.is_shared and model.base.differ_from(shown)
            # With an equal digest, it was the model that changed, not the array.
            if differs and self._user_frozen_digest != self._digest_of_frozen(shown):
                raise InvalidArgument(
                    "Federation.parameters: it has got other frozen weights, but local ones belong to the model; "
                    "wanted clients.assign() of the same array in each process, or Federation(frozen='shared')"
                )
        return shown

    def _digest_of_frozen(self, long: np.ndarray) -> int:
        assert self._model.layout
        layout, digest = self._model.layout, 0
        spans = layout.spans(layout.with_frozen)
        for name in layout.frozen:
            digest = zlib.crc32(np.ascontiguousarray(long[spans[name]]).data, digest)
        return digest

    def _convert_to_current_layout(self, sizes: Sizes = None) -> None:
        model = self._model
        self.exact, self.rounded = model.completed(self.exact, sizes), model.completed(self.rounded, sizes)
        self.optimizer.state = {name: model.padded(each, sizes) for name, each in self.optimizer.state.items()}

    # ---- States

    def state(
        self, residuals: dict[int, np.ndarray], convert: Callable[[Any], Any], *, is_long: bool
    ) -> dict[str, Any]:
        """Returns the entries "parameters", "optimizer", "residuals" and, for a torch model, "model" of a state dict.

        convert: is applied to each array.
        is_long: whether to include the shared frozen weights, which rounds do not exchange.
        """
        model, exact = self._model, self.exact
        if self._user_may_have_written and (written := self.written()).size == exact.size:
            exact = self._exact_with_user_writes(written)
        if is_long and model.layout and model.kept:
            parameters, fitted = model.kept.added_to(np.asarray(exact, np.float64)), model.layout.widened
            # The program may have written to the frozen weights too.
            if self._is_server and self._user_array is not None:
                layout, shown = model.layout, self._user_array.astype(np.float64)
                parameters = layout.converted(exact, layout.sizes(layout.names), shown, layout.with_frozen)
        else:
            parameters, fitted, is_long = model.completed(np.asarray(exact, np.float64)), model.padded, False
        return {
            "parameters": convert(parameters),
            "optimizer": {name: convert(fitted(array)) for name, array in self.optimizer.state.items()},
            "residuals": {int(client): convert(fitted(array)) for client, array in residuals.items()},
            **entry_of(model, is_long=is_long),
        }

    def read(self, saved: Entries) -> tuple[ModelEntry, np.ndarray, dict[str, np.ndarray]]:
        """Parses a state dict into load()'s arguments. Raises InvalidArgument if it is damaged or of another model."""
        parameters, count = saved.array("parameters").astype(np.float64, copy=False), self.exact.size
        if self._model.kept and parameters.size == count and ModelEntry.is_long(saved):
            parameters = self._model.kept.added_to(parameters)  # A program has put in only the trained weights.
        entry = ModelEntry.read(saved, self._model, parameters.size)
        if not (entry.sizes or parameters.size in {count, *self._model.lengths()}):
            raise InvalidArgument(f"Federation: the state has parameters [{parameters.size}], the clients [{count}]")
        moments = saved.part("optimizer")
        return entry, parameters, {name: moments.array(name, parameters.size) for name in moments.state}

    def load(self, entry: ModelEntry, parameters: np.ndarray, moments: dict[str, np.ndarray]) -> None:
        entry.make_room(self._model, parameters)
        if entry.is_averaged and not self._schema.method.privacy:  # Noise would ruin those that nobody trains.
            self._model.average_frozen("the state has them")
        self.exact, self.rounded, self._user_array = parameters, parameters.astype(self._schema.dtype), None
        self.optimizer.state = moments
        self._convert_to_current_layout(entry.sizes)
