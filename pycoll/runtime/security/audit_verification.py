"""Verifies that an audit log is as its writers left it, and locates the first difference."""

import base64
import json
import re
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from cryptography import x509

from ...base.formats import check_version
from ...errors import Error
from . import audit_format as form
from .certificates import fingerprint, identity_of
from .chains import anchor_of

_LINE_NUMBER = re.compile(rb'\{"n":(\d{1,18}),')
_CHECKPOINT = re.compile(rb'\{"n":\d+,"time":"[^"]*","event":"checkpoint"')
_LONGEST_LINE = 1 << 24
_PARSE_ERRORS = (ValueError, LookupError, TypeError, RecursionError, x509.InvalidVersion)


class Altered(Error):
    """Raised when an audit log has been altered. line: the first line that cannot be trusted, counted from 1."""

    def __init__(self, line: int, sentence: str) -> None:
        super().__init__(sentence)
        self.line = line


@dataclass
class Summary:
    """The result of verifying an audit log.

    lost: the number of events that writers dropped because their queues were full.
    is_closed: the log's last writer has ended cleanly.
    parties: the names in the certificates that have signed the log.
    authorities: the fingerprints of their CAs.
    """

    lines: int = 0
    events: int = 0
    lost: int = 0
    hash: bytes = form.FIRST_HASH
    is_closed: bool = False
    parties: set[str] = field(default_factory=set)
    authorities: set[str] = field(default_factory=set)


def verify(path: Path, *authorities: Any, head: Path | None = None) -> Summary:
    """Verifies an audit log's hash chain and signatures, and returns a summary.

    authorities: the CA certificates that signers must be from; by default the CA that the log names for each signer.
    head: the head file, which records the log's last line; by default the one beside the log, if it exists.

    Raises Altered if the log was changed or truncated, InvalidArgument if a later release wrote it, and OSError.
    """
    if head is None and form.head_of(path).exists():
        head = form.head_of(path)
    reader = _Reader(path, authorities, head)  # The log may grow, so the head is read first.
    with path.open("rb") as file:
        while line := file.readline(_LONGEST_LINE):
            reader.take(line)
    return reader.finish()


class _Reader:
    def __init__(self, path: Path, authorities: tuple[Any, ...], head_path: Path | None) -> None:
        self._path, self._authorities, self._head_path, self._summary = path, authorities, head_path, Summary()
        self._head = head = head_path.read_bytes() if head_path else None
        self._keys: dict[str, Any] = {}  # by signer
        self._last_checkpoint_line = 0  # the line of the last checkpoint
        self._head_line = int(found[1]) if head and (found := _LINE_NUMBER.match(head)) else 0
        self._head_hash = b""  # of that line

    def take(self, line: bytes) -> None:
        summary, body = self._summary, line[: -form.TAIL_BYTES]
        summary.lines += 1
        digest = form.hash_of(summary.hash, body)
        if line[-form.TAIL_BYTES :] != form.HASH_FIELD + digest + form.LINE_END:
            raise self._broken_chain_error(line)
        if _CHECKPOINT.match(body):
            try:
                self._verify_checkpoint(json.loads(line), body)
            except Error:
                raise
            except _PARSE_ERRORS:
                raise self._forgery_error("its checkpoint is malformed") from None
        summary.hash = digest
        if summary.lines == self._head_line:
            self._head_hash = digest

    def _broken_chain_error(self, line: bytes) -> Altered:
        n = self._summary.lines
        claimed = int(found[1]) if (found := _LINE_NUMBER.match(line)) else n
        if not line.endswith(b"\n"):
            return Altered(n, f"line {n} is truncated")
        if claimed != n:
            return Altered(
                n, f"line {n} has the number {claimed}: it was changed, or lines were removed, added or moved"
            )
        return Altered(n, f"line {n} was changed or inserted: its hash does not follow from it and the line before")

    def _forgery_error(self, why: str) -> Altered:
        first, last = self._last_checkpoint_line + 1, self._summary.lines
        return Altered(first, f"one of lines {first} to {last} was changed, inserted or removed: {why}")

    def _verify_checkpoint(self, fields: dict[str, Any], body: bytes) -> None:
        summary = self._summary
        check_version("audit", self._path, fields["version"], form.VERSION)
        if "certificate" in fields:
            self._keys[fields["signer"]] = self._verified_signer_key(fields)
        if not form.is_signed(self._keys[fields["signer"]], form.CHECKPOINT + summary.hash, body):
            raise self._forgery_error("the signature of their checkpoint is wrong")
        if fields["events"] != (events := summary.lines - self._last_checkpoint_line - 1):
            raise self._forgery_error(f"their checkpoint is for {fields['events']} events, and there are {events}")
        summary.events, summary.lost = summary.events + events, summary.lost + fields["lost"]
        summary.is_closed, self._last_checkpoint_line = fields["final"], summary.lines

    def _verified_signer_key(self, fields: dict[str, Any]) -> Any:
        texts = fields["authority"], fields["certificate"], *fields.get("intermediates", ())
        named, certificate, *intermediates = (x509.load_der_x509_certificate(base64.b64decode(text)) for text in texts)
        trusted, identity = self._authorities or [named], identity_of(certificate)
        if not (authority := anchor_of([certificate, *intermediates, named], trusted)):
            raise self._forgery_error(
                f"their signer was not certified by the CA {fingerprint(trusted[0].public_key())}"
            )
        if identity.role not in form.SIGNING_ROLES:
            raise self._forgery_error(f"their signer is {identity}, wanted a member or an admin")
        self._summary.parties.add(identity.party)
        self._summary.authorities.add(fingerprint(authority.public_key()))
        return certificate.public_key()

    def finish(self) -> Summary:
        summary, after = self._summary, self._summary.lines + 1
        if self._head_line > summary.lines:
            raise Altered(
                after,
                f"the log is truncated: it ends at line {summary.lines}, but its head file records line "
                f"{self._head_line} ({self._head_path})",
            )
        if self._last_checkpoint_line < summary.lines:
            first = self._last_checkpoint_line + 1
            raise Altered(
                first, f"lines {first} to {summary.lines} have no checkpoint: the log is truncated, or they were added"
            )
        if self._head is not None and not self._is_valid_head(self._head):
            raise Altered(after, f"its head file was changed, or belongs to another log ({self._head_path})")
        if self._head is None and not summary.is_closed:
            raise Altered(
                after,
                f"the log is truncated after line {summary.lines}, unless its job is still running or was killed: the "
                f"head file {form.head_of(self._path).name}, which would tell, is missing",
            )
        return summary

    def _is_valid_head(self, head: bytes) -> bool:
        with suppress(*_PARSE_ERRORS):
            fields = json.loads(head)
            is_signed = form.is_signed(self._keys[fields["signer"]], form.HEAD, head.removesuffix(b"}\n"))
            return is_signed and fields["last"] == self._head_hash.decode()
        return False
