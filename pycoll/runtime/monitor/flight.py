"""Flight records: one file per rank with its last events, in the format of torch's flight recorder, version 2.10.

The file is a pickle with the fields that torch's fr_trace reads, and the rank's packed Report under the key "pycoll".
The first line of the packed Report has pycoll's own format version, and from version 2 on a checksum.
"""

import os
import pickle
import pickletools
import shutil
import zlib
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np

from ...base import files
from ...base.files import replacing
from ...base.formats import check_version, damaged
from ...errors import InvalidArgument
from .events import DTYPES, FAILED, SEND, as_dicts, elements
from .record_check import check_report
from .report import GroupReport, Report

VERSION = 2
MOST_BYTES = 256 << 20  # of a file that is read; a communicator takes up to about 1 MB
EVENTS = 1024  # per communicator
FEW_EVENTS = 16  # per communicator, after a loss that the rank has survived
_BLOCK = 256  # torch's entries start after a multiple of this, so that all ranks start alike even if some are ahead.
_MAX_CACHED_JOBS = 20  # whose records stay in the user's cache
_TORCH_OPERATION_NAMES = {
    "allreduce": "all_reduce",
    "allgather": "all_gather",
    "alltoall": "all_to_all",
    "nothing": "barrier",
}


def cache() -> Path:
    """Returns the default directory for flight records, which has a folder for each job without PYCOLL_FLIGHT_DIR."""
    try:
        return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "pycoll", "flight")
    except RuntimeError:  # a user without a home
        return Path("pycoll-flight")


def cached_jobs() -> list[Path]:
    """Returns the jobs' folders in the cache, oldest first."""
    return sorted(cache().glob("job-*"), key=lambda folder: folder.stat().st_mtime)


def write(report: Report, folder: Path | None, prefix: str) -> Path:
    """Writes a flight record atomically, and returns its path. Raises OSError if it cannot be written.

    folder: None selects the job's folder in the user's cache.
    prefix: the backend name in each entry's "profiling_name", as in "<prefix>:all_reduce".
    """
    if folder is None:
        folder = cache() / f"job-{report.job}"
        with suppress(OSError):  # other ranks do the same
            for old in cached_jobs()[:-_MAX_CACHED_JOBS] if not folder.exists() else ():
                shutil.rmtree(old)
    file = folder / f"rank_{report.rank}"
    with replacing(file) as draft:
        draft.write_bytes(pickle.dumps(_record_dict(report, prefix), 4))
    return file


def read(path: Path) -> Report:
    """Reads a flight record without unpickling it, so that no code in the file can run.

    Raises OSError if the file cannot be read, and InvalidArgument unless it is a complete record of a known version.
    """
    with path.open("rb") as file:
        size = os.fstat(file.fileno()).st_size
        if size > MOST_BYTES:
            raise InvalidArgument(f"explain: {path} has more than the limit of {MOST_BYTES:,} bytes")
        data = file.read(size)
    if not data.startswith(pickle.PROTO):
        what = files.binary_format(data[: files.HEAD]) or ("not a pickle" if data else "empty")
        raise InvalidArgument(f"explain: {path} is {what}, wanted a flight record")
    try:
        packed = _packed_report(data)
        header = _header_fields(packed)
    except ValueError as error:
        raise damaged("explain", path, str(error)) from None
    version = check_version("explain", path, header.get("version", 1), VERSION)
    try:
        report = Report.unpack(packed)
        if (version > 1 or "crc32" in header) and header.get("crc32") != zlib.crc32(report.pack()):
            raise ValueError("its checksum does not match")
        check_report(report)
    except ValueError as error:
        raise damaged("explain", path, str(error)) from None
    return report


def _packed_report(data: bytes) -> bytes:
    """Extracts the packed Report, which is the only bytes object in a flight record's pickle.

    The pickle is scanned instead of loaded, because one wrong byte can make an unpickler allocate gigabytes.
    """
    found = None
    try:
        for opcode, argument, _ in pickletools.genops(data):
            if opcode.name in ("SHORT_BINBYTES", "BINBYTES", "BINBYTES8"):
                found = argument
    except (ValueError, DeprecationWarning) as error:
        raise ValueError(f"its pickle is truncated or garbled ({error!s:.100})") from None
    if not isinstance(found, bytes):
        raise ValueError("its pickle has no report of pycoll's")
    return found


def _header_fields(packed: bytes) -> dict[str, Any]:
    try:
        fields = files.parse_json(packed.partition(b"\n")[0].decode(errors="replace"))
    except ValueError as error:
        raise ValueError(f"its report {error}") from None
    if not isinstance(fields, dict):
        raise ValueError("its report has no fields")
    return fields


def _record_dict(report: Report, prefix: str) -> dict[str, Any]:
    groups = [group for group in report.groups if group.rank == report.rank]
    entries = [entry for group in groups for entry in _torch_entries(report, group, prefix)]
    entries.sort(key=lambda entry: entry["time_discovered_started_ns"])
    first = sum(group.begun for group in groups) - len(entries)
    return {
        "version": "2.10",
        "pg_config": {group.id: {"name": group.id, "desc": "pycoll", "ranks": str(group.members)} for group in groups},
        "pg_status": {group.id: _pg_status(group) for group in groups},
        "entries": [entry | {"record_id": first + i} for i, entry in enumerate(entries)],
        "pycoll": report.pack(version=VERSION, crc32=zlib.crc32(report.pack())),
    }


def _pg_status(group: GroupReport) -> dict[str, int]:
    failed = group.events[group.events["outcome"] == FAILED]
    events = np.concatenate([failed, group.under_way])
    unfinished = max(int(np.count_nonzero(events["kind"] < SEND)), group.failure.fatal)
    return {
        "last_enqueued_collective": group.begun + group.queued,
        "last_started_collective": group.begun,
        "last_completed_collective": group.begun - unfinished,
    }


def _torch_entries(report: Report, group: GroupReport, prefix: str) -> list[dict[str, Any]]:
    def wall(seconds: float | None) -> int | None:
        return None if seconds is None else int(seconds * 1e9) + report.wall - report.now

    events = np.concatenate([group.events, group.under_way])
    events = events[(events["kind"] < SEND) & (events["sequence"] > (group.begun // _BLOCK - 1) * _BLOCK)]
    entries = []
    for event in as_dicts(events, group.codecs, group.transport):
        inputs, outputs = elements(event["operation"], event["count"], len(group.members))
        done, dtypes = event["outcome"] == "done", [DTYPES[event["dtype"]][1]]
        entries.append(
            {
                "process_group": (group.id, "pycoll"),
                "collective_seq_id": event["sequence"],
                "p2p_seq_id": 0,
                "is_p2p": False,
                "profiling_name": f"{prefix}:{_TORCH_OPERATION_NAMES.get(event['operation'], event['operation'])}",
                "input_sizes": [[inputs]],
                "output_sizes": [[outputs]],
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
