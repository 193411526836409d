"""What a party keeps across restarts: its privacy ledger and its error feedback.

A party learns only from the next request whether the server has aggregated its last update, so it keeps the residual
from before that update and the one from after it.
"""

import weakref
from pathlib import Path
from typing import Any

import numpy as np

from ...base.files import sync
from ...base.formats import check_version
from ...base.logger import log
from ...errors import Error, InvalidArgument
from ...runtime.security.data_keys import Keys
from ...training.state.state_dicts import Entries
from ..ledger import Counts, Ledger, counts_in
from ..privacy import NO_PRIVACY
from ..schema import Schema
from ..state_file import lock_state, read_state, write_state
from .deployment import Party, path_of

VERSION = 3  # of the entry "party" in a state file


class PartyState:
    """A party's privacy ledger and error-feedback residuals, which are saved in its state file.

    Raises InvalidArgument if that file is damaged, or belongs to another party or model.
    """

    def __init__(self, settings: Party, schema: Schema, party: str) -> None:
        self.has_feedback = bool(schema.method.codec and schema.method.feedback)
        self._path, self._keys = path_of(settings.state), Keys("Party", settings.encrypt)
        self._schema, self._party = schema, party
        self._residual_by_round: dict[int, np.ndarray] = {}  # the residual after each round's update
        self._last_round: int | None = None  # the latest round with an update in the ledger, if known
        if self._path:
            weakref.finalize(self, lock_state(self._path, "Party").close)
        counts = self._read(self._path) if self._path and self._path.exists() else Counts()
        proxy = weakref.proxy(self)  # A cycle would keep the file locked after the federation is gone.
        self.ledger = Ledger(counts, lambda ledger: proxy._write_and_sync(ledger))
        if schema.method.privacy:
            self.ledger.warn_of_assumption()

    def check_ledger(self, counted: int) -> None:
        """Raises InvalidArgument if the ledger lacks earlier updates, which epsilon would then omit.

        counted: the last round in which the server has counted this party's update, or -1.
        """
        rounds = self.ledger.rounds()
        last = self._last_round if rounds else -1
        # After a round without privacy, epsilon is infinite whatever the ledger lacks.
        if self._schema.method.privacy and NO_PRIVACY not in rounds and last is not None and counted > last:
            raise InvalidArgument(
                f"Party: the server has an update of party {self._party!r} from round {counted}, which the privacy "
                f"ledger in {self._path} lacks; wanted the party's latest state file, or a server that starts with a "
                "new state"
            )

    def note_round(self, round: int) -> None:
        """Records the round of the update that is about to be sent.

        Call it before the ledger records the update, so that one write of the state file stores both.
        """
        self._last_round = max(round, self._last_round or 0)

    def after(self, counted: int) -> np.ndarray:
        """Returns a copy of the error-feedback residual after round `counted`, and drops those of all other rounds.

        counted: the last round in which the server has aggregated this party's update, or -1.
        """
        if counted not in self._residual_by_round or self._residual_by_round[counted].size > self._schema.count:
            if counted >= 0:
                log.warning("federation: the residual of round %d is lost; a party's state file would keep it", counted)
            self._residual_by_round[counted] = np.zeros(self._schema.count, np.float32)
        self._residual_by_round = {counted: self._schema.model.padded(self._residual_by_round[counted])}
        return self._residual_by_round[counted].copy()

    def keep(self, round: int, residual: np.ndarray | None) -> None:
        """Saves a round's error-feedback residual. Call it before that round's update is sent.

        residual: None if the codec has made it non-finite, so that error feedback restarts from zero.
        """
        if residual is None:
            self._residual_by_round = {
                each: np.zeros(self._schema.count, np.float32) for each in (*self._residual_by_round, round)
            }
        else:
            self._residual_by_round[round] = residual
        self._write(self.ledger.state_dict())

    def _read(self, path: Path) -> Counts:
        """Loads the residuals and the last round from the file, and returns the ledger's counts."""
        state = self._schema.model.lifted(read_state(path, self._keys, None, "Party"))
        entry, self._residual_by_round = state.get("party"), state["residuals"]
        if not isinstance(entry, dict) or entry.get("name") != self._party:
            raise InvalidArgument(f"Party: {path} is not a state of party {self._party!r}, wanted one or a new file")
        check_version("Party", path, entry.get("version"), VERSION)
        layouts = {(each.dtype.name, each.shape) for each in self._residual_by_round.values()}
        counts = {self._schema.count, *self._schema.model.lengths()}
        if self.has_feedback and layouts - {("float32", (count,)) for count in counts}:
            raise InvalidArgument(f"Party: {path} belongs to a different model, wanted {self._schema.count} parameters")
        saved = Entries(f"Party: {path}", entry)
        self._last_round = None if saved.get("last_round") is None else saved.whole("last_round")
        return counts_in(saved.part("ledger"))

    def _write(self, ledger: dict[str, Any]) -> None:
        if self._path:
            entry = {"version": VERSION, "name": self._party, "ledger": ledger, "last_round": self._last_round}
            state = {
                "party": entry,
                "residuals": self._residual_by_round,
                "parameters": np.empty(0),
                "optimizer": {},
                "asked": {},
            }
            write_state(self._path, state, self._keys, None, "Party")

    def _write_and_sync(self, ledger: dict[str, Any]) -> None:
        if self._path:
            self._write(ledger)
            try:
                sync(self._path.parent)
            except OSError as error:
                raise Error(f"Party: cannot write {self._path}: {error.strerror}") from error
