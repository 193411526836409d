"""Writes the audit log. The processes of a machine share one file, and each appends events with a signed checkpoint."""

import errno
import fcntl
import json
import os
import socket
import threading
import time
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from ...base.files import replacing
from ...base.logger import log
from . import audit_format as form
from .certificates import DER, now
from .chains import ders_of
from .credentials import Credentials

# Bytes of the file that serve as locks: one held exclusively while appending, one shared by all live writers.
_APPEND_LOCK_BYTE, _WRITER_LOCK_BYTE = 0, 1
_MAX_BATCH_RATE = 20  # batches per second; further events wait for flush()
_EVENTS_PER_BATCH = 1000  # pending events that are written without waiting for flush()
_MOST_PENDING = 10_000  # events, while the file cannot be written
_LOCK_SECONDS, _CLOSE_LOCK_SECONDS = 0.05, 2.0  # to wait for another writer: normally, and at open and close
_LONGEST_LINE = 1 << 16
_MOST_LOGGED_REFUSALS = 20  # logged individually for each reason, until none has come for _QUIET_SECONDS
_QUIET_SECONDS = 3600.0  # also the longest interval between two counts of refusals


class _ChainEnd(NamedTuple):
    """The end of a hash chain: the number of lines, the hash of the last one, and the file's size up to there."""

    n: int
    hash: bytes
    size: int


@dataclass
class _RefusalRateLimit:
    """The rate limit for logging refused connections that have the same reason.

    After the first few, refusals are only counted, and the counts are logged at intervals that double.
    """

    last: float
    named: int = 0
    counted: int = 0
    pause: float = 1.0
    due: float = 0.0


def owner_of(path: Path) -> str:
    """Returns the owner in an audit log's head file: a CA's fingerprint, or DRAWN. It is "" for a new log."""
    with suppress(OSError, ValueError, LookupError, TypeError):
        return json.loads(form.head_of(path).read_bytes())["owner"] if path.stat().st_size else ""
    return ""


class AuditLog:
    """A thread-safe writer of an audit log. Raises OSError if the file cannot be opened; later errors only warn.

    credentials: the certificate and key that sign the log.
    owner: the fingerprint of the job's CA, or DRAWN if pycoll generated the job's key.
    """

    def __init__(self, path: Path, credentials: Credentials, owner: str = form.DRAWN) -> None:
        #: The credentials that sign from now on.
        self.credentials = credentials
        path.parent.mkdir(parents=True, exist_ok=True)
        if path.exists() and not path.is_file():
            raise OSError(errno.EINVAL, "Not a regular file", str(path))
        self._path, self._pid, self._owner = path, os.getpid(), owner
        self._fd = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o600)
        self._writer = {"host": socket.gethostname(), "pid": self._pid}
        self._lock = threading.RLock()
        self._pending_events: list[dict[str, Any]] = []
        self._dropped_event_count = 0  # events for which there was no room
        self._recent_batch_times: deque[float] = deque([-1.0], _MAX_BATCH_RATE)  # when the latest were written
        self._rate_limits: dict[str, _RefusalRateLimit] = {}
        self._last_written_end: _ChainEnd | None = None
        self._logged_certificate: Any = None  # the certificate that the file has already
        self._has_warned = False
        with suppress(BlockingIOError):  # A writer that is stopped while it closes has the byte to itself.
            self._lock_byte(_WRITER_LOCK_BYTE, fcntl.LOCK_SH, _CLOSE_LOCK_SECONDS)

    def record(self, event: str, **facts: Any) -> None:
        with self._lock:
            self._add(event, facts)
            is_below_rate = (
                len(self._recent_batch_times) < _MAX_BATCH_RATE or time.monotonic() > self._recent_batch_times[0] + 1
            )
            if is_below_rate or len(self._pending_events) % _EVENTS_PER_BATCH == 0:
                self._write()

    def record_refusal(self, reason: str, **facts: Any) -> None:
        """Logs a refused connection, or only counts it if there have been many with this reason.

        reason: one of a few fixed words. Each has its own rate limit, so that a flood of one kind hides no other.
        """
        with self._lock:
            moment, flood = time.monotonic(), self._rate_limits.get(reason)
            if flood is None or (moment > flood.last + _QUIET_SECONDS and not flood.counted):
                flood = self._rate_limits[reason] = _RefusalRateLimit(moment)
            flood.last = moment
            if flood.named < _MOST_LOGGED_REFUSALS:
                flood.named, flood.due = flood.named + 1, moment + flood.pause
                self.record("refusal", reason=reason, **facts)
            else:
                flood.counted += 1

    def flush(self) -> None:
        """Writes pending events and counts of refusals. Call it a few times a second."""
        with self._lock:
            self._queue_refusal_counts(time.monotonic())
            if self._pending_events:
                self._write()

    def close(self) -> None:
        """Closes the log. In a forked child this does nothing.

        If no other process has the log open, the last checkpoint line is marked as final.
        """
        if os.getpid() != self._pid:
            return
        with self._lock:
            if self._fd >= 0:
                self._queue_refusal_counts(float("inf"))
                self._write(closing=True)
                os.close(self._fd)
                self._fd = -1

    def _add(self, event: str, facts: dict[str, Any]) -> None:
        if len(self._pending_events) < _MOST_PENDING:
            self._pending_events.append({"time": now().isoformat(timespec="milliseconds"), "event": event} | facts)
        else:
            self._dropped_event_count += 1

    def _queue_refusal_counts(self, moment: float) -> None:
        for reason, flood in self._rate_limits.items():
            if flood.counted and moment >= flood.due:
                self._add("refusals", {"reason": reason, "count": flood.counted})
                flood.counted, flood.pause = 0, min(2 * flood.pause, _QUIET_SECONDS)
                flood.due = moment + flood.pause

    def _lock_byte(self, byte: int, kind: int, seconds: float) -> None:
        """Locks one byte of the file. Raises BlockingIOError if another process holds the lock for `seconds`."""
        until = time.monotonic() + seconds
        while True:
            try:
                return fcntl.lockf(self._fd, kind | fcntl.LOCK_NB, 1, byte)
            except BlockingIOError, PermissionError:
                if time.monotonic() >= until:
                    raise BlockingIOError(errno.EAGAIN, "another process keeps it locked") from None
                time.sleep(0.001)

    def _write(self, *, closing: bool = False) -> None:
        """Writes the pending events. Those that cannot be written stay pending.

        closing: the file then stays locked until it is closed.
        """
        if self._fd < 0:
            return
        self._recent_batch_times.append(time.monotonic())
        try:
            self._lock_byte(_APPEND_LOCK_BYTE, fcntl.LOCK_EX, _CLOSE_LOCK_SECONDS if closing else _LOCK_SECONDS)
            try:
                self._append(closing and self._is_last_writer())
            finally:
                if not closing:
                    fcntl.lockf(self._fd, fcntl.LOCK_UN, 1, _APPEND_LOCK_BYTE)
        except OSError as error:
            if closing or not (self._has_warned or isinstance(error, BlockingIOError)):
                self._has_warned = True
                log.warning("audit: %s cannot be written: %s", self._path, error.strerror)

    def _is_last_writer(self) -> bool:
        with suppress(BlockingIOError):
            self._lock_byte(_WRITER_LOCK_BYTE, fcntl.LOCK_EX, 0)
            return True
        return False

    def _append(self, is_final: bool) -> None:
        size, credentials = os.fstat(self._fd).st_size, self.credentials
        n, previous, _ = self._chain_end(size)
        lines = [] if not size or os.pread(self._fd, 1, size - 1) == b"\n" else [b"\n"]
        for fields in [*self._pending_events, self._checkpoint_fields(is_final)]:
            body = form.body_of({"n": (n := n + 1)} | fields | {"writer": self._writer})
            if fields["event"] == "checkpoint":
                body = form.signed(credentials.key, form.CHECKPOINT + previous, body)
            previous = form.hash_of(previous, body)
            lines.append(body + form.HASH_FIELD + previous + form.LINE_END)
        data = b"".join(lines)
        if os.write(self._fd, data) < len(data):
            os.ftruncate(self._fd, size)
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self._pending_events, self._dropped_event_count, self._logged_certificate = [], 0, credentials.certificate
        self._last_written_end = _ChainEnd(n, previous, size + len(data))
        head = {"n": n, "last": previous.decode(), "size": size + len(data), "signer": self._signer_serial()}
        head["owner"] = self._owner
        with replacing(form.head_of(self._path)) as draft:
            draft.write_bytes(form.signed(credentials.key, form.HEAD, form.body_of(head)) + b"}\n")

    def _signer_serial(self) -> str:
        return f"{self.credentials.certificate.serial_number:x}"

    def _checkpoint_fields(self, is_final: bool) -> dict[str, Any]:
        fields = {"time": now().isoformat(timespec="milliseconds"), "event": "checkpoint", "version": form.VERSION}
        fields |= {
            "events": len(self._pending_events),
            "lost": self._dropped_event_count,
            "final": is_final,
            "signer": self._signer_serial(),
        }
        if self._logged_certificate != self.credentials.certificate:
            for name in ("certificate", "authority"):
                fields[name] = form.text_of(getattr(self.credentials, name).public_bytes(DER))
            if intermediates := self.credentials.chain[1:]:
                fields["intermediates"] = list(map(form.text_of, ders_of(intermediates)))
        return fields

    def _chain_end(self, size: int) -> _ChainEnd:
        """Returns the end of the hash chain, to which the next line is linked.

        If a line is missing that the file once had, the chain continues from that line, so that verification shows the
        gap.
        """
        head = None
        with suppress(OSError, ValueError, LookupError, TypeError, AttributeError):
            fields = json.loads(form.head_of(self._path).read_bytes())
            head = _ChainEnd(int(fields["n"]), fields["last"].encode(), int(fields["size"])) if size else None
        known = [end for end in (self._last_written_end, head) if end]
        for end in known:
            tail = form.HASH_FIELD + end.hash + form.LINE_END
            if os.pread(self._fd, len(tail), max(end.size - len(tail), 0)) != tail:
                return end
        if (latest := max(known, default=_ChainEnd(0, form.FIRST_HASH, 0))).size == size:
            return latest
        with suppress(
            ValueError, LookupError, TypeError, AttributeError
        ):  # A writer has ended before it wrote the head.
            fields = json.loads(os.pread(self._fd, _LONGEST_LINE, max(size - _LONGEST_LINE, 0)).splitlines()[-1])
            return _ChainEnd(int(fields["n"]), fields["hash"].encode(), size)
        return latest
