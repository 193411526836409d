"""A party's error feedback. It learns only from the next request whether its last update has counted, so it keeps the
residual from before that update and the one from after it."""

from __future__ import annotations

import weakref

import numpy as np

from ...errors import InvalidArgument
from ...formats import check_version
from ...logger import log
from ...security.data_keys import Keys
from ..schema import Schema
from ..state_file import lock_state, read_state, write_state
from .deployment import Party, path_of

VERSION = 1  # of the entry "party" in a state file


class Residuals:
    """Raises InvalidArgument for a state that is damaged, or of another party or model."""

    def __init__(self, settings: Party, schema: Schema, party: str) -> None:
        self.is_used = bool(schema.method.codec and schema.method.feedback)
        self._path, self._keys = path_of(settings.state), Keys("Party", settings.encrypt)
        self._count, self._party = schema.count, party
        self._by_round: dict[int, np.ndarray] = {}  # after which each holds
        if self.is_used and self._path:
            weakref.finalize(self, lock_state(self._path, "Party").close)
        if self.is_used and self._path and self._path.exists():
            state = read_state(self._path, self._keys, None, "Party")
            own, self._by_round = state.get("party"), state["residuals"]
            if not isinstance(own, dict) or own.get("name") != party:
                raise InvalidArgument(
                    f"Party: {self._path} is not a state of party {party!r}, wanted one or a new file"
                )
            check_version("Party", self._path, own.get("version"), VERSION)
            if any((each.dtype, each.shape) != (np.float32, (self._count,)) for each in self._by_round.values()):
                raise InvalidArgument(
                    f"Party: {self._path} belongs to a different model, wanted {self._count} parameters"
                )

    def after(self, counted: int) -> np.ndarray:
        """A copy of the residual after that round, or -1. All others are of updates that have not counted."""
        if counted not in self._by_round:
            if counted >= 0:
                log.warning("federation: the residual of round %d is lost; a party's state file would keep it", counted)
            self._by_round[counted] = np.zeros(self._count, np.float32)
        self._by_round = {counted: self._by_round[counted]}
        return self._by_round[counted].copy()

    def keep(self, round: int, residual: np.ndarray | None) -> None:
        """Before the round's update is sent. None: the codec has spoiled it, and feedback begins anew."""
        if residual is None:
            self._by_round = {each: np.zeros(self._count, np.float32) for each in (*self._by_round, round)}
        else:
            self._by_round[round] = residual
        if self._path:
            state = {"party": {"version": VERSION, "name": self._party}, "residuals": self._by_round}
            state |= {"parameters": np.empty(0), "optimizer": {}, "asked": {}}
            write_state(self._path, state, self._keys, None, "Party")
