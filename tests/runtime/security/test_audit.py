"""The audit log: what `verify` finds, and what its writers bear."""

import json
import os
import shutil
from pathlib import Path

import pytest
from faults.audit import outcomes, write_log
from support.secure_jobs import SECRET, command, ends, events

from pycoll.runtime.security import audit, audit_format
from pycoll.runtime.security.audit import AuditLog
from pycoll.runtime.security.audit_verification import Altered, verify
from pycoll.runtime.security.authority import Authority
from pycoll.runtime.security.credentials import Credentials

AUTHORITY = Authority.of_secret(SECRET)
SAMPLE = Path(__file__).parents[2] / "released" / "audit-1" / "audit.jsonl"


@pytest.fixture
def path(tmp_path):
    return tmp_path / "audit.jsonl"


def writer(path, role="member", authority=AUTHORITY):
    return AuditLog(path, Credentials.issued_by(authority, role))


def rechained(lines):
    """As somebody without a key can."""
    previous, made = audit_format.FIRST_HASH, []
    for line in lines:
        previous = audit_format.hash_of(previous, body := line[: -audit_format.TAIL_BYTES])
        made.append(body + audit_format.HASH_FIELD + previous + audit_format.LINE_END)
    return b"".join(made)


@pytest.mark.slow
def test_every_alteration_is_found_at_its_line(tmp_path):
    assert outcomes(tmp_path, 60, 300, seed=1) == {"found": 300}


def test_hashes_that_are_made_anew_do_not_help(path):
    write_log(path, 3, AUTHORITY)
    lines = path.read_bytes().splitlines(keepends=True)
    for changed in ([*lines[:2], lines[2].replace(b'"member":1', b'"member":7'), *lines[3:]], lines[:2] + lines[4:]):
        path.write_bytes(rechained(changed))
        with pytest.raises(Altered, match=r"one of lines 3 to 4 .* the signature of their checkpoint is wrong"):
            verify(path, AUTHORITY.certificate)


def test_the_head_tells_a_cut_from_a_job_that_runs_or_was_killed(path):
    write_log(path, 1, AUTHORITY)
    first_job = path.read_bytes()
    writer(path).record("join")
    assert not verify(path).is_closed
    head = shutil.move(audit_format.head_of(path), path.with_name("kept"))
    with pytest.raises(Altered, match="the log is truncated after line 5, unless its job is still running"):
        verify(path)
    path.write_bytes(first_job)
    with pytest.raises(Altered, match="it ends at line 3, but its head file records line 5"):
        verify(path, head=Path(head))
    audit_format.head_of(path).write_bytes(first_job.splitlines(keepends=True)[-1])
    with pytest.raises(Altered, match="its head file was changed"):
        verify(path)


@pytest.mark.parametrize("what", ["cut", "addition"])
def test_a_writer_does_not_cover_up_what_was_done_meanwhile(path, what):
    log = writer(path)
    log.record("open")
    lines = path.read_bytes().splitlines(keepends=True)
    log.record("eviction")
    whole = path.read_bytes().splitlines(keepends=True)
    path.write_bytes(rechained(lines if what == "cut" else [*whole, whole[2].replace(b'"n":3', b'"n":5')]))
    log.close()
    with pytest.raises(
        Altered, match="line 3 has the number 5" if what == "cut" else "is for 0 events, and there are 1"
    ):
        verify(path)


@pytest.mark.parametrize(
    ("role", "secret", "sentence"),
    [("admin", "another", "was not certified by the CA"), ("observer", SECRET, "wanted a member or an admin")],
)
def test_only_the_jobs_members_sign(path, monkeypatch, role, secret, sentence):
    writer(path, role, Authority.of_secret(secret)).close()
    monkeypatch.setenv("PYCOLL_SECRET", SECRET)
    code, said = command("audit", "verify", path)
    assert code == 1 and sentence in said


def test_processes_share_a_log(path):
    def body(rank):
        log = writer(path)
        for step in range(50):
            log.record("snapshot", step=step, text="ä\n\udcff")
            log.flush()
        log.close()

    assert [end.returncode for end in ends([{}] * 4, body)] == [0] * 4
    assert (found := verify(path, AUTHORITY.certificate)).events == 200 and found.is_closed


def test_a_flood_of_refusals_takes_little_room_and_hides_no_other(path, monkeypatch):
    log, clock = writer(path), [0.0]
    monkeypatch.setattr(audit.time, "monotonic", lambda: clock[0])
    for _ in range(86_400 // 4):  # a day
        clock[0] += 4
        log.record_refusal("foreign", address="10.0.0.1")
        log.flush()
    log.record_refusal("revoked", party="mallory")
    log.close()
    named, counts = events(path, "refusal"), events(path, "refusals")
    assert len(named) + sum(each["count"] for each in counts) == 86_400 // 4 + 1 and named[-1]["party"] == "mallory"
    assert path.stat().st_size < 50_000 and verify(path).is_closed


def test_a_full_disk_loses_nothing_and_ends_nothing(path, monkeypatch, caplog):
    log, write = writer(path), os.write
    with monkeypatch.context() as patch:
        patch.setattr(os, "write", lambda fd, data: write(fd, data[:10]))
        log.record("join")
        log.record("loss")
    log.close()
    assert verify(path).events == 2 and caplog.text.count("No space left") == 1


def test_the_stored_sample_and_a_later_version(path, monkeypatch):
    monkeypatch.setenv("PYCOLL_SECRET", SECRET)
    code, said = command("audit", "verify", SAMPLE)
    assert code == 0 and "3 events in 7 lines are intact" in said
    lines = SAMPLE.read_bytes().splitlines(keepends=True)
    assert json.loads(lines[1])["version"] == 1
    path.write_bytes(rechained([lines[0], lines[1].replace(b'"version":1', b'"version":2')]))
    code, said = command("audit", "verify", path)
    assert code == 2 and "upgrade pycoll" in said
    assert command("audit", "verify", path.with_name("none"))[0] == 2
