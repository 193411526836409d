"""A file in which a rank saves the other members' join addresses, so that it can find the job after a restart.

This works even while no process serves the rendezvous address. The file holds no key.
"""

import hashlib
import json
import os
import secrets
import socket
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path

from ...base.checksums import take_checksum, with_checksum
from ...base.logger import log
from ..bootstrap.redirect import Directions, program
from ..control.dial import dial
from ..environment.job import Job
from ..security.key import Key

VERSION = 2  # Version 1 is a list of host, pid and addresses, without a checksum.
_REPLY_TIMEOUT = 1.5  # seconds for a former member to prove that it lives
_QUERY_INTERVAL = 0.1  # seconds between two queries
_WARNING_INTERVAL = 10.0  # seconds between two warnings
_EXPIRY_SECONDS = 30 * 86400  # seconds after which the file of a rank that never came back is removed
_CLEANUP_RANKS = 16  # On average this many ranks of a job scan for expired files, since each rank adds a file to scan.
_FILE_ERRORS = (OSError, RuntimeError)  # The second is that of a user without a home folder.


def remember(job: Job, addresses: Sequence[str]) -> None:
    with suppress(*_FILE_ERRORS):
        file = _file(job)
        file.parent.mkdir(0o700, parents=True, exist_ok=True)
        if not file.exists() and secrets.randbelow(job.size) < _CLEANUP_RANKS:
            for old in file.parent.iterdir():
                with suppress(OSError):
                    if old.stat().st_mtime < time.time() - _EXPIRY_SECONDS:
                        old.unlink()
        fresh = file.with_suffix(f".{os.getpid()}")
        record = {"version": VERSION, "host": socket.gethostname(), "pid": os.getpid(), "addresses": addresses}
        fresh.write_text(with_checksum(json.dumps(record)))
        fresh.replace(file)


def forget(job: Job) -> None:
    with suppress(*_FILE_ERRORS):
        _file(job).unlink()


def find(job: Job, key: Key, seconds: float) -> Directions | None:
    """Asks the members whose addresses this rank saved before its restart where to rejoin. Returns the answer, or None.

    It waits up to `seconds` while those members are alive but have not yet noticed that this rank was lost.
    """
    addresses, begin = _saved_addresses(job), time.monotonic()
    warning, failures = begin + _WARNING_INTERVAL, 0
    while addresses and (left := begin + seconds - time.monotonic()) > 0:
        try:
            with closing(dial(addresses, key, min(left, _REPLY_TIMEOUT), once=True)) as member:
                member.request("directions", b"", _REPLY_TIMEOUT)
                directions, failures = Directions.unpack(member.receive(_REPLY_TIMEOUT)), 0
            if directions and directions.are_for(job.rank):
                return directions
        except OSError, ValueError:
            if (failures := failures + 1) == 2:  # The first time, one member may have ended just then.
                forget(job)
                break
            continue
        if time.monotonic() > warning:
            log.warning(
                "init: rank %d is waiting for the running job to detect the loss of its previous process, or to exit",
                job.rank,
            )
            warning += _WARNING_INTERVAL
        time.sleep(_QUERY_INTERVAL)
    return None


def _saved_addresses(job: Job) -> list[str]:
    """Returns the member addresses that an earlier process of this rank has saved.

    Returns [] if there is no readable file, or its writer is still running, in which case this is a second job.
    """
    with suppress(*_FILE_ERRORS):
        return addresses_in(_file(job))
    return []


def addresses_in(file: Path) -> list[str]:
    """Returns the member addresses saved in `file`, or [] if the process that wrote the file is still running.

    For a damaged file it warns and returns [], since the addresses may belong to unrelated processes. Raises OSError if
    the file cannot be read.
    """
    with suppress(ValueError, TypeError, KeyError):
        record = json.loads(text := file.read_text())
        if not isinstance(record, dict):
            record = dict(zip(("version", "host", "pid", "addresses"), (1, *record), strict=True))
        if take_checksum(text, record) and record["version"] <= VERSION:
            is_free = (
                record["host"] != socket.gethostname()
                or record["pid"] == os.getpid()
                or not _is_alive(int(record["pid"]))
            )
            return [str(address) for address in record["addresses"]] if is_free else []
    log.warning("init: %s is damaged or of a later release, so the members that it names are not asked", file)
    return []


def _is_alive(pid: int) -> bool:
    with suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][:1] not in "ZX"
    return False


def _file(job: Job) -> Path:
    name = hashlib.sha256(repr((job.host, job.port, job.size, job.rank, job.id, program())).encode()).hexdigest()[:32]
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "pycoll" / "members" / name
