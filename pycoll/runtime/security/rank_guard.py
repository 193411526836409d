"""Creates a process's Guard, with its audit log and a thread that reloads its files when they change."""

import atexit
import os
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from ...base.logger import log
from ...base.threads import PerProcess, start_thread
from ...errors import Error, InvalidArgument
from .audit import AuditLog, owner_of
from .audit_format import DRAWN, SIGNING_ROLES
from .authority import Authority
from .certificates import CERTIFICATE, KEY, REVOCATIONS
from .chains import ders_of
from .credentials import Credentials, read_revocations
from .guard import Guard, facts_of
from .policy import POLICY, Policy

_REVIEW_SECONDS = 0.25  # between two reviews
_PREVIOUS_KEPT_MESSAGE = "the previous one stays in effect"
_SUSPENDED_MESSAGE = (
    "until it is corrected, all but a job's current members are refused (a policy with "
    '"suspend_if_unreadable": false would keep the previous file instead)'
)


@dataclass(frozen=True)
class Sources:
    """Where a Guard's credentials, policy and audit log come from.

    folder: the folder with the certificate and key (PYCOLL_IDENTITY). If it is None, they are made from `secret`.
    policy: the policy file; by default the policy.json in `folder`, if there is one.
    is_drawn: pycoll has generated the secret for this one job.
    joins: the process is joining a running job, which will decide whether to admit it.
    """

    secret: str = field(default="", repr=False)
    folder: Path | None = None
    policy: Path | None = None
    audit: Path | None = None
    is_drawn: bool = False
    joins: bool = field(default=False, compare=False)

    @property
    def policy_file(self) -> Path | None:
        return self.policy or (self.folder and self.folder / POLICY)

    def read_policy(self, operation: str) -> Policy | None:
        path = self.policy_file
        return Policy.read(operation, path) if path and (self.policy or os.path.lexists(path)) else None


_guards: PerProcess[dict[Sources, Guard]] = PerProcess(lambda _: None)


def guard_of_caller(operation: str, sources: Sources) -> Guard:
    """Returns a Guard without an audit log or a file watcher, for a short-lived command that contacts a job.

    Raises InvalidArgument for invalid credentials or an invalid policy, and TransportError if there is no OpenSSL.
    """
    if sources.folder:
        guard = Guard(Credentials.read(operation, sources.folder), folder=sources.folder)
    else:
        issuer = Authority.of_secret(sources.secret)
        guard = Guard(Credentials.issued_by(issuer, "admin"), issuer)
    guard.policy = sources.read_policy(operation) or guard.policy
    return guard


def guard_of_rank(sources: Sources, operation: str = "init") -> Guard:
    """Returns this process's Guard for `sources`, which is created on first use, with its audit log and file watcher.

    Raises InvalidArgument for invalid credentials, policy or audit log, and TransportError if there is no OpenSSL.
    """
    guards = _guards.get(dict)
    if sources not in guards:
        files = _FileWatcher(sources)
        guard = guard_of_caller(operation, sources)
        # A rank that will be refused must not invalidate the log by signing it.
        if sources.audit and not (guard.credentials.flaw() or guard.exclusion()):
            _open_audit(operation, guard, sources, sources.audit)
        start_thread("pycoll guard", lambda: files.follow(guard))
        guards[sources] = guard
    return guards[sources]


def _open_audit(operation: str, guard: Guard, sources: Sources, path: Path) -> None:
    """Opens the guard's audit log, after checking that `pycoll audit verify` will accept what this process signs."""
    if guard.identity.role not in SIGNING_ROLES:
        raise InvalidArgument(
            f"{operation}: PYCOLL_AUDIT is set for {guard.identity}, wanted a member or an admin to sign it"
        )
    owner = DRAWN if sources.is_drawn else guard.authority
    _, known = guard.credentials.fingerprints
    if owner_of(path) not in ("", owner, *known):
        sentence = f"{operation}: {path} is the audit log of another secret or CA, wanted a file for this one"
        if not sources.joins:
            raise InvalidArgument(sentence)
        log.warning("%s; this rank writes no audit log", sentence)
        return
    try:
        guard.audit = audit = AuditLog(path, guard.credentials, owner)
    except OSError as error:
        raise InvalidArgument(
            f"{operation}: PYCOLL_AUDIT is {path}, wanted a file that can be written: {error.strerror}"
        ) from None
    atexit.register(audit.close)
    audit.record("open", **facts_of(guard.identity), authority=guard.authority, policy=guard.policy.facts())


class _FileWatcher:
    """Reloads a Guard's policy, certificate, key and revocation files when they change.

    An unreadable policy or revocation file may be half written, so it is read once more before access is suspended.
    """

    def __init__(self, sources: Sources) -> None:
        self._sources, self._folder = sources, sources.folder
        self._loaders: dict[Path, Callable[[Guard], None]] = {}
        if sources.policy_file:
            self._loaders[sources.policy_file] = self._load_policy
        if sources.folder:
            self._loaders |= {sources.folder / name: self._load_identity for name in (CERTIFICATE, KEY)}
            self._loaders[sources.folder / REVOCATIONS] = self._load_revocations
        self._stamps = {path: _file_stamp(path) for path in self._loaders}
        self._unreadable_paths: set[Path] = set()

    def follow(self, guard: Guard) -> None:
        while True:
            time.sleep(_REVIEW_SECONDS)
            self._reload(guard)
            try:
                guard.review()
                # Corrected files are in effect only now.
                guard.unreadable &= {path.name for path in self._unreadable_paths}
            except Exception as error:  # Later revocations and evictions need this thread.
                log.warning("secure: the members' certificates could not be rechecked: %r", error)

    def _reload(self, guard: Guard) -> None:
        before, self._stamps = self._stamps, {path: _file_stamp(path) for path in self._loaders}
        failed, self._unreadable_paths = self._unreadable_paths, set()
        for path, load in self._loaders.items():
            if not (has_changed := before[path] != self._stamps[path]) and path not in failed:
                continue
            try:
                load(guard)
            except (Error, OSError) as error:
                if load == self._load_identity:
                    log.warning("%s; %s", error, _PREVIOUS_KEPT_MESSAGE)
                    continue
                self._unreadable_paths.add(path)
                if path in failed and (has_changed or path.name not in guard.unreadable):
                    log.warning(
                        "%s; %s",
                        error,
                        _SUSPENDED_MESSAGE if guard.policy.suspend_if_unreadable else _PREVIOUS_KEPT_MESSAGE,
                    )
                    guard.unreadable |= {path.name}

    def _load_policy(self, guard: Guard) -> None:
        guard.set_policy(self._sources.read_policy("secure") or guard.policy)

    def _load_revocations(self, guard: Guard) -> None:
        assert self._folder
        lists = read_revocations("secure", self._folder, guard.credentials.known)
        if refusal := guard.offer_revocations(b"".join(ders_of(lists))):
            raise InvalidArgument(f"secure: {self._folder / REVOCATIONS} is refused: {refusal}")

    def _load_identity(self, guard: Guard) -> None:
        assert self._folder
        guard.renew(Credentials.read("secure", self._folder))


def _file_stamp(path: Path) -> tuple[int, int, int] | None:
    with suppress(OSError):
        status = path.stat()
        return status.st_ino, status.st_size, status.st_ctime_ns
    return None
