"""The file STATE.frozen, which stores a deployed server's frozen weights so that each round need not write them."""

from pathlib import Path
from typing import Any

import numpy as np

from ...runtime.security.data_keys import Keys
from ...training.state.state_dicts import Entries
from ..model_entry import ModelEntry, entry_of
from ..shared_model import SharedModel
from ..state_file import read_state, write_state


class FrozenFile:
    """Writes and reads the file with a deployed server's frozen weights.

    The file is a state dict with only parameters. Its key "of" identifies the server's state dicts that it belongs to:
    they have the same value under "model".
    """

    def __init__(self, state: Path, keys: Keys, model: SharedModel, operation: str) -> None:
        self._path, self._keys, self._model = state.with_name(f"{state.name}.frozen"), keys, model
        self._operation = operation
        self._last_written_weights: np.ndarray | None = None

    def write(self, parameters: np.ndarray) -> None:
        """Writes the federation's frozen weights, unless it has written them already. Raises Error on failure."""
        if not (base := self._model.kept) or base.read() is self._last_written_weights:
            return
        state = {"parameters": base.added_to(parameters), "optimizer": {}, "residuals": {}, "asked": {}}
        state |= entry_of(self._model, is_long=True) | {"of": entry_of(self._model, is_long=False)["model"]}
        write_state(self._path, state, self._keys, None, self._operation)
        self._last_written_weights = base.read()

    def complete(self, state: dict[str, Any]) -> dict[str, Any]:
        """Returns the state dict `state` with the file's frozen weights inserted into its parameters.

        `state` is returned unchanged if its "model" entry, which has a digest of the frozen weights, equals the current
        model's. It is also unchanged if the file is missing, or belongs to another state dict or model layout.
        Raises InvalidArgument if the file or `state` is damaged, or the file is of a model with other parameters.
        """
        model, entry = self._model, state.get("model")
        if not (model.layout and self._path.exists()) or entry == entry_of(model, is_long=False)["model"]:
            return state
        saved = Entries(f"{self._operation}: {self._path}", read_state(self._path, self._keys, None, self._operation))
        if entry != saved.get("of"):
            return state
        long, layout = saved.array("parameters").astype(np.float64), model.layout
        names = layout.with_frozen
        if list((ModelEntry.read(saved, model, long.size).sizes or {}).items()) != list(layout.sizes(names).items()):
            return state
        sizes, short = saved.part("of").get("sizes"), Entries(self._operation, state)
        count = sum(sizes.values())
        moments = {name: short.part("optimizer").array(name, count) for name in short.part("optimizer").state}
        return state | {
            "model": saved.get("model"),
            "parameters": layout.converted(short.array("parameters", count), sizes, long, names),
            "optimizer": {name: layout.converted(each, sizes, None, names) for name, each in moments.items()},
        }
