"""Policies, lists of parties and secrets are read as they are meant, or refused with line and cause."""

import shutil
from pathlib import Path

import pytest
from support.federations import Deployment
from support.secure_jobs import SECRET, command, ends, parties, well
from support.waiting import until

import pycoll
from pycoll.runtime.environment.job_key import clear_key
from pycoll.runtime.security.certificates import Identity
from pycoll.runtime.security.data_keys import Keys
from pycoll.runtime.security.party_list import parse_parties
from pycoll.runtime.security.policy import Policy

#: Commit 479b7b6 wrote it with PYCOLL_SECRET set to SECRET and a line end.
RELEASED_LOG = Path(__file__).parents[2] / "released" / "audit-untrimmed-secret"


def test_a_mistyped_policy_is_refused(tmp_path):
    for line, cause in {
        '"deny": ["clients"]': "party:NAME",
        '"deny": [["party:a"]]': "party:NAME",
        '"deny": null': "a list",
        '"deny ": []': "one of join",
        '"exact_names": []': "true or false",
        "// nobody": "column",
    }.items():
        (file := tmp_path / "policy.json").write_text(f'{{"join": ["member"],\r\n{line}}}', "utf-16")
        with pytest.raises(pycoll.InvalidArgument, match=f"line 2, .*{cause}"):
            Policy.read("init", file)


def test_grants_are_exact_and_denials_cover_each_reading(tmp_path):
    text = '{"evict": ["party:Clinic X", "party:Acme%2C Inc."], "deny": ["party:a b", "party:Carol"]}'
    (file := tmp_path / "policy.json").write_text(text)
    policy, names = Policy.read("init", file), ["Clinic X", "Acme, Inc.", "clinic x", "X", "a", "b", "a b", "carol"]
    for action, count in (("evict", 2), ("train", 4)):
        assert [name for name in names if policy.allows(Identity(name, "client", 1), action)] == names[:count]
    assert policy.denied_beyond(["a", "karol"]) == ["party:Carol"]


def test_a_grant_that_looks_like_a_list_is_one_name_and_warns(tmp_path, caplog):
    (file := tmp_path / "policy.json").write_text('{"evict": ["party:Acme, Inc."]}')
    policy = Policy.read("init", file)
    assert [policy.allows(Identity(name, "client", 1), "evict") for name in ("Acme, Inc.", "Acme")] == [True, False]
    assert "line 1, wanted one whole name" in caplog.text


@pytest.mark.parametrize("name", ["policy.json", "crl.pem"])
def test_nobody_trains_while_a_reloaded_file_is_broken(tmp_path, name):
    parties(tmp_path, server="member", **dict.fromkeys("abcde", "client"))
    (tmp_path / "server/policy.json").write_text("{}")
    file = tmp_path / "server" / name
    # Rounds wait for all five, or the run could end before party a has reconnected.
    with Deployment(tmp_path, tmp_path, host="127.0.0.1", least=5) as site:
        site.serve()
        site.join("a")
        until(lambda: site.events("open"))
        correct = file.read_text()
        file.write_text('{"deny": ["b"]}')
        until(lambda: site.events("refusal"))
        site.join("b")
        until(lambda: ("b", "unreadable") in [(each.get("party"), each["reason"]) for each in site.events("refusal")])
        file.write_text(correct)
        site.join(*"cde")
        site.finish(*"abcde")


def test_lists_of_parties(caplog):
    assert parse_parties("test", "file", "# clinics\na, b,  # not c\n\n#d\n\te\n") == ["a", "b", "e"]
    assert parse_parties("test", "file", "a b\n") == ["a", "b"] and not caplog.text
    assert parse_parties("test", "file", "a\nclinic b") and "line 2: each word" in caplog.text
    for line in ("a", "b;c", '"b"', "- b", "b#1", "// b", "party:b", "b" * 65):
        with pytest.raises(pycoll.InvalidArgument, match="file, line 2: "):
            parse_parties("test", "file", f"a\n{line}")


@pytest.mark.parametrize("secure", [0, 1])
def test_white_space_around_a_secret_does_not_count(secure):
    forms = SECRET + "\n", SECRET, f"\ufeff {SECRET}\r\n"
    well(ends([{"SECURE": secure, "SECRET": form} for form in forms], lambda _: pycoll.init().barrier()))


def test_a_blank_secret_does_not_open_the_job(monkeypatch):
    monkeypatch.setenv("PYCOLL_SECRET", " ")
    assert clear_key(joins=False).secret == " "


def test_a_released_log_of_a_secret_with_a_line_end_goes_on(tmp_path, monkeypatch):
    log = shutil.copytree(RELEASED_LOG, tmp_path / "log") / "audit.jsonl"
    well(ends([{"SECURE": 1, "SECRET": SECRET + "\n", "AUDIT": log}], lambda _: pycoll.init()))
    for secret, code in ((SECRET + "\n", 0), (SECRET, 0), (SECRET + "x", 1)):
        monkeypatch.setenv("PYCOLL_SECRET", secret)
        assert command("audit", "verify", log)[0] == code


def test_a_key_file_as_windows_saves_it(tmp_path):
    for encoding in ("utf-8-sig", "utf-16", "utf-16-be"):
        (tmp_path / "key").write_text("AB" * 32 + " \r\n", encoding)
        assert Keys("test", tmp_path / "key").writer.id == Keys("test", b"\xab" * 32).writer.id
    (tmp_path / "key").write_bytes(raw := b"\xff\xfe" + b"\xd8" * 30)  # It only begins like UTF-16.
    assert Keys("test", tmp_path / "key").writer.id == Keys("test", raw).writer.id
