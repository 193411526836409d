"""Flight records: a file a rank with its last events, in the format of torch's flight recorder, version 2.10.

The pickle has what torch's fr_trace reads, and under "pycoll" the rank's whole report.
"""

from __future__ import annotations

import os
import pickle
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np

from .draft import replacing
from .events import DTYPES, SEND, as_dicts, elements
from .report import GroupReport, Report

EVENTS = 1024  # of a communicator
FEW_EVENTS = 16  # the same, after a loss that the rank has survived
_BLOCK = 256  # torch's entries begin behind a multiple of it, so that ranks begin alike though some are further
_JOBS = 20  # whose records stay in the user's cache
_NAMES = {"allreduce": "all_reduce", "allgather": "all_gather", "alltoall": "all_to_all", "nothing": "barrier"}


def cache() -> Path:
    """Has a folder for each job that has named none."""
    try:
        return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "pycoll", "flight")
    except RuntimeError:  # a user without a home
        return Path("pycoll-flight")


def cached_jobs() -> list[Path]:
    """The newest last."""
    return sorted(cache().glob("job-*"), key=lambda folder: folder.stat().st_mtime)


def write(report: Report, folder: Path | None, prefix: str) -> Path:
    """The file, which is whole or not there. prefix: of operations' names. Raises OSError."""
    if folder is None:
        folder = cache() / f"job-{report.job}"
        with suppress(OSError):  # other ranks do the same
            for old in cached_jobs()[:-_JOBS] if not folder.exists() else ():
                shutil.rmtree(old)
    file = folder / f"rank_{report.rank}"
    with replacing(file) as draft:
        draft.write_bytes(pickle.dumps(_dump(report, prefix), 4))
    return file


class _Data(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        raise pickle.UnpicklingError(f"it would run {module}.{name}")


def read(path: Path) -> Report:
    """Raises OSError, and ValueError if it is no record. Runs nothing that is in the file."""
    with path.open("rb") as file:
        try:
            return Report.unpack(_Data(file).load()["pycoll"])
        except Exception as error:  # a damaged pickle may raise anything
            raise ValueError(f"no flight record of pycoll's ({type(error).__name__}: {error})") from None


def _dump(report: Report, prefix: str) -> dict[str, Any]:
    groups = [group for group in report.groups if group.rank == report.rank]
    entries = [entry for group in groups for entry in _entries(report, group, prefix)]
    entries.sort(key=lambda entry: entry["time_discovered_started_ns"])
    first = sum(group.begun for group in groups) - len(entries)
    return {
        "version": "2.10",
        "pg_config": {group.id: {"name": group.id, "desc": "pycoll", "ranks": str(group.members)} for group in groups},
        "pg_status": {group.id: _status(group) for group in groups},
        "entries": [entry | {"record_id": first + i} for i, entry in enumerate(entries)],
        "pycoll": report.pack(),
    }


def _status(group: GroupReport) -> dict[str, int]:
    unfinished = group.failure.fatal or bool((group.under_way["kind"] < SEND).any())
    return {
        "last_enqueued_collective": group.begun + group.queued,
        "last_started_collective": group.begun,
        "last_completed_collective": group.begun - unfinished,
    }


def _entries(report: Report, group: GroupReport, prefix: str) -> list[dict[str, Any]]:
    def wall(seconds: float | None) -> int | None:
        return None if seconds is None else int(seconds * 1e9) + report.wall - report.now

    events = np.concatenate([group.events, group.under_way])
    events = events[(events["kind"] < SEND) & (events["sequence"] > (group.begun // _BLOCK - 1) * _BLOCK)]
    entries = []
    for event in as_dicts(events, group.codecs, group.transport):
        given, got = elements(event["operation"], event["count"], len(group.members))
        done, dtypes = event["outcome"] == "done", [DTYPES[event["dtype"]][1]]
        entries.append(
            {
                "process_group": (group.id, "pycoll"),
                "collective_seq_id": event["sequence"],
                "p2p_seq_id": 0,
                "is_p2p": False,
                "profiling_name": f"{prefix}:{_NAMES.get(event['operation'], event['operation'])}",
                "input_sizes": [[given]],
                "output_sizes": [[got]],
                "input_dtypes": dtypes,
                "output_dtypes": dtypes,
                "state": "completed" if done else "started",
                "retired": done,
                "time_created_ns": wall(event["enqueued"]),
                "time_discovered_started_ns": wall(event["started"]),
                "time_discovered_completed_ns": wall(event["ended"]) if done else None,
                "frames": [],
            }
        )
    return entries
