"""A deployed server's durable record of each round, so that it counts once however often the server is killed.

A round is committed when it is written to the state file, together with its report. A second file records the last
round for which `on_round` was called. A server that dies between the two writes calls `on_round` after its restart.
"""

import weakref
from collections.abc import Callable
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

from ...base.formats import check_version, damaged
from ...base.logger import log
from ...errors import Error, InvalidArgument
from ...runtime.security.data_keys import Keys
from ..ledger import Ledger
from ..rounds import Report
from ..schema import Schema
from ..state_file import lock_state, read_state, write_state
from .deployment import Server, guard_of, path_of
from .gateway import Gateway, least_of
from .ledger_file import ledger_path, read_ledger, write_ledger

VERSION = 2  # of the entry "server" in a state file
STOPS_VERSION = 1  # of its entry "stops"
TRAINING_VERSION = 1  # of its entry "training"


def was_announced(marker: Path, round: int) -> bool:
    """Returns whether `on_round` was called for `round`, according to the file `marker`.

    A missing or damaged file gives False, which at worst repeats a call.
    """
    try:
        if marker.read_bytes() == b"%d" % round:
            return True
    except OSError:
        return False
    log.warning("federation: %s does not name round %d, so that round is reported, perhaps again", marker, round)
    return False


class Journal:
    """Commits a deployed server's rounds to its state file and audit log, and resumes from that file after a restart.

    Raises InvalidArgument if the method needs more parties, or the server's identity or files are unusable.
    """

    def __init__(self, settings: Server, schema: Schema) -> None:
        least_of(settings, schema)
        self._settings, self._schema, self._guard = settings, schema, guard_of(settings)
        self._path, self._keys = path_of(settings.state), Keys("Server", settings.encrypt)
        self._reported_marker_path = self._path and self._path.with_name(f"{self._path.name}.reported")
        if self._path:
            weakref.finalize(self, lock_state(self._path, "Server").close)
            self.ledger = Ledger(read_ledger(self._path, "Server"), partial(write_ledger, self._path))
            if schema.method.privacy and self._path.exists() != (ahead := ledger_path(self._path)).exists():
                if ahead.exists():
                    log.warning("federation: the model starts over, but epsilon includes the rounds in %s", ahead)
                else:
                    log.warning("federation: there is no %s, so epsilon relies on the state alone", ahead)
        else:
            self.ledger = Ledger()
            log.warning("federation: the server has no --state, so a restart loses the model and begins at round 0")
        self._last_aggregated_rounds = [-1] * len(settings.parties)
        self._connected_clients = list(range(len(settings.parties)))
        self._unannounced_report: Report | None = None
        self._has_resumed = False
        self._report: Report | None = None  # of the last round
        self._early_stops: dict[tuple[int, int], int] = {}  # where runs have ended early, by their numbers and goals

    def gateway(self) -> Gateway:
        return Gateway(self._settings, self._schema, self._guard, self._last_aggregated_rounds, self._connected_clients)

    def pending(self) -> dict[str, Any] | None:
        """Returns the state dict that the server has yet to resume from, or None if it has resumed or there is no file.

        Raises InvalidArgument if the state file cannot be read.
        """
        if self._has_resumed or not (self._path and self._path.exists()):
            return None
        return read_state(self._path, self._keys, None, "Server")

    def resume(self, load: Callable[[dict[str, Any]], object], run: int, goal: int) -> int:
        """Calls `load` with the saved state dict, if there is one and it is not loaded yet.

        Returns `goal`, or the earlier round at which Federation.stop() ended this run before a restart. Raises
        InvalidArgument if the state file is damaged or not this server's.
        run: which of the program's calls of Federation.run() this is.
        goal: the round at which that call is to end.
        """
        if not (self._reported_marker_path and (state := self.pending())):
            return self._early_stops.get((run, goal), goal)
        self._report = report = self._load_server_entry(state.get("server"))
        goal = self._early_stops.get((run, goal), goal)
        load(state)
        self._has_resumed = True
        if was_announced(self._reported_marker_path, report.round):
            self._unannounced_report = None
        self._guard.record("resume", **self._audit_fields(report))
        rest = (
            "resumes from there"
            if report.round + 1 < goal
            else "has none left to train; to start over, remove that file"
        )
        log.warning("federation: %s has %d of %d rounds, and this run %s", self._path, report.round + 1, goal, rest)
        return goal

    def note_stop(self, state: dict[str, Any], run: int, goal: int) -> None:
        """Records that a run ends early, at the round in `state`, so that a restarted server does not continue it.

        `run` and `goal` identify the run, as in resume(). Raises Error if the state file cannot be written.
        """
        self._early_stops[run, goal] = state["round"]
        if self._report:
            self._write(state, self._report)

    def commit(self, state: dict[str, Any], report: Report, gateway: Gateway) -> None:
        """Writes a finished round to the state file and the logs. Raises Error if the state cannot be written."""
        for client in report.reported:
            self._last_aggregated_rounds[client] = report.round
        self._connected_clients, self._unannounced_report, self._has_resumed = gateway.present(), report, True
        self._report = report
        self._write(state, report)
        self._guard.record("round", **self._audit_fields(report))
        for client, why in report.missing.items():
            event = "refused update" if client in report.refused else "missed update"
            self._guard.record(event, round=report.round, party=self._settings.parties[client], why=why)
            gateway.notify(client, f"in round {report.round}, {why}")
        if self._guard.audit:
            self._guard.audit.flush()
        summary = [f"{len(report.reported)} of {len(report.asked)} updates", *list(report.missing.values())[:5]]
        summary += [f"void: {report.void}"] * bool(report.void)
        if self._schema.method.count_labels and report.round == 0 and report.labels is None:
            summary.append("too few clients have counted their labels")
        (log.warning if len(summary) > 1 else log.info)("federation: round %d: %s", report.round, "; ".join(summary))

    def announce(self, on_round: Callable[[Report], object] | None) -> list[Report]:
        """Calls `on_round` with the last round's report and returns [report], or [] if it was called already."""
        if not (report := self._unannounced_report):
            return []
        self._unannounced_report = None
        if on_round is not None:
            on_round(report)
        if self._reported_marker_path:
            try:
                self._reported_marker_path.write_bytes(b"%d" % report.round)
            except OSError as error:
                raise Error(f"Server: cannot write {self._reported_marker_path}: {error.strerror}") from error
        return [report]

    def _audit_fields(self, report: Report) -> dict[str, Any]:
        return {"round": report.round, "asked": len(report.asked), "updates": len(report.reported), "void": report.void}

    def _write(self, state: dict[str, Any], report: Report) -> None:
        if self._path:
            entry = {
                "version": VERSION,
                "parties": list(self._settings.parties),
                "counted": self._last_aggregated_rounds,
            }
            fields = asdict(report)
            entry["training"] = {"version": TRAINING_VERSION, "metrics": fields.pop("train_metrics")}
            entry |= {"present": self._connected_clients, "report": fields}
            entry["stops"] = {"version": STOPS_VERSION, "runs": [[*key, end] for key, end in self._early_stops.items()]}
            write_state(self._path, state | {"server": entry}, self._keys, None, "Server")

    def _load_server_entry(self, entry: Any) -> Report:
        """Restores the journal from the "server" entry of a state dict, and returns the last round's report.

        The server may have more parties than the entry lists, if they were appended at the end.
        """
        if not isinstance(entry, dict):
            raise InvalidArgument(
                f"Server: {self._path} is not a deployed server's state, wanted one or a new file; to resume from it, "
                "call Federation.load() before run()"
            )
        check_version("Server", self._path, entry.get("version"), VERSION)
        try:
            parties, report = list(entry["parties"]), Report(**entry["report"])
            report.missing = {int(client): why for client, why in report.missing.items()}
            report.client_metrics = {int(client): means for client, means in report.client_metrics.items()}
            counted, present = [int(entry["counted"][client]) for client in range(len(parties))], entry["present"]
            present = [client for client in range(len(parties)) if client in present]
            training, stops = entry["training"], entry["stops"]
            check_version("Server", self._path, training["version"], TRAINING_VERSION)
            report.train_metrics = {name: float(value) for name, value in training["metrics"].items()}
            check_version("Server", self._path, stops["version"], STOPS_VERSION)
            self._early_stops = {(int(run), int(goal)): int(end) for run, goal, end in stops["runs"]}
        except InvalidArgument:
            raise
        except AttributeError, LookupError, TypeError, ValueError:
            raise damaged("Server", self._path, "its entry 'server' is not what a server writes") from None
        if parties != list(self._settings.parties[: len(parties)]):
            raise InvalidArgument(
                f"Server: {self._path} has the parties {','.join(map(str, parties))}, wanted a list that starts with "
                "these; append new parties at the end"
            )
        self._last_aggregated_rounds[: len(parties)], self._connected_clients[: len(parties)] = counted, present
        self._unannounced_report = report
        return report
