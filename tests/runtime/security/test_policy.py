"""Whom a policy.json denies. A suspicious entry warns, and never changes what the others mean."""

import json

import pytest
from support.secure_jobs import parties
from support.waiting import until

from pycoll import InvalidArgument
from pycoll.runtime.security.certificates import Identity
from pycoll.runtime.security.policy import Policy
from pycoll.runtime.security.rank_guard import Sources, guard_of_caller, guard_of_rank

NAMES = ["a", "b", "A", "a b", "a,b", " a", "*", "clinic", "Clinic", "Old Clinic", "Acme", "Acme, Inc.", "a%2Cb"]


def read(folder, text):
    (folder / "policy.json").write_text(text if isinstance(text, str) else json.dumps(text))
    return Policy.read("init", folder / "policy.json")


def denied(policy):
    return {name for name in NAMES if not policy.allows(Identity(name, "member", 1), "join")}


@pytest.mark.parametrize(
    ("deny", "wanted", "warning"),
    [
        (["Acme, Inc."], {"Acme, Inc.", "Acme"}, "line 1, wanted one whole name"),
        (["a,b"], {"a,b", "a", "A", "b"}, "denies party 'b'"),
        (["x, party:b; Old Clinic,"], {"b", "Old Clinic", "Clinic"}, "wanted one whole name"),
        (["x," * 40 + "b"], {"b"}, "at most 64"),
        (["*"], {"*"}, "wanted one whole name"),
        (["*", "A", "a b"], {"*", "A", "a", "a b", "b"}, "denies party 'a'"),
        ([" a"], {" a", "a", "A"}, "surrounding spaces"),
        (["b\u200b"], {"b"}, "invisible"),
        (["a" * 65], set(), "at most 64"),
        (["Old Clinic"], {"Old Clinic", "Clinic"}, "does not deny party 'clinic'"),
        (["a b"], {"a b", "a", "A", "b"}, "denies party 'b', because it resembles 'party:a b'; \"exact_names\""),
        (["A"], {"a", "A"}, "denies party 'a', because"),
        (["a%2Cb"], {"a%2Cb", "a,b", "a", "A", "b"}, "resembles"),
    ],
)
def test_whom_an_entry_denies(tmp_path, caplog, deny, wanted, warning):
    entries = [f"party:{name}" for name in deny]
    assert denied(read(tmp_path, {"deny": entries})) == wanted and warning in caplog.text
    assert denied(read(tmp_path, {"deny": entries, "exact_names": True})) == set(deny) & set(NAMES)


@pytest.mark.parametrize(
    "other",
    [
        '"watch": ["admin"], "watch": ["admin"]',
        '"deny": []',
        '"deny": ["party:x,y"]',
        '"watch": ["party: x"]',
        f'"evict": ["party:{"x" * 65}"]',
    ],
)
def test_a_suspicious_entry_admits_nobody_whom_another_denies(tmp_path, other):
    policy = read(tmp_path, f'{{"deny": ["party:Clinic", "party:a b"], {other}}}')
    assert denied(policy) == {"Clinic", "clinic", "a b", "a", "A", "b"}


def test_words_match_in_any_case_on_request(tmp_path):
    policy = read(tmp_path, {"deny": ["party:Old Clinic"], "exact_names": False})
    assert denied(policy) == {"Old Clinic", "Clinic", "clinic"}


@pytest.mark.parametrize(
    "hidden",
    [
        '"deny": ["party:b"], "exact_names": true',
        '"deny": ["party:x,b"]',
        '"deny": "party:b"',
        '"deny": [["b"], null]',
        '"join": [{"deny": ["party:b"], "deny": []}, "party:a"], "join": ["member"]',
    ],
)
def test_no_repeated_key_hides_a_denial(tmp_path, hidden):
    assert denied(read(tmp_path, f'{{{hidden}, "deny": []}}')) == {"b"}


def test_a_reloaded_policy_denies_the_parties_of_a_list(tmp_path):
    parties(tmp_path, server="member", a="client", b="client", c="client")
    guard = guard_of_rank(Sources(folder=tmp_path / "server"))
    read(tmp_path / "server", '{"deny": ["party:a,b"], "deny": []}')
    until(lambda: guard.policy.deny)
    callers = [guard_of_caller("test", Sources(folder=tmp_path / name)).identity for name in "abc"]
    assert [who.party for who in callers if guard.denial(who, ["train"])] == ["a", "b"]
    assert not guard.policy.denied_beyond("abc")


def test_only_the_last_of_repeated_grants_counts(tmp_path):
    assert set(NAMES) - denied(read(tmp_path, '{"join": ["party:a"], "join": ["party:b"]}')) == {"b"}


def test_a_repeated_key_warns(tmp_path, caplog):
    policy = read(tmp_path, '{"deny": {"x": [1]}, "deny": ["party:b"],\n"d\\u0065ny": ["party:A"]}')
    assert denied(policy) == {"A", "a", "b"} and "line 2, wanted each key once" in caplog.text


def test_warnings_are_bounded_and_every_entry_counts(tmp_path, caplog):
    entries = [*(f"party:Clinic *{n}" for n in range(1000)), "party:b "]
    policy = read(tmp_path, {"deny": entries})
    assert len(caplog.records) == 21 and "1001 suspicious places" in caplog.text
    assert denied(policy) == {"Clinic", "b"} and caplog.text.count("does not deny party 'clinic'") == 1
    with pytest.raises(InvalidArgument, match='"nobody" in line 1'):
        read(tmp_path, {"deny": [*entries, "nobody"]})


def test_a_grant_is_not_widened(tmp_path):
    policy = read(tmp_path, {"join": ["party: a", "party:*", "party:Old Clinic", "party:a%2Cb"]})
    assert set(NAMES) - denied(policy) == {" a", "*", "Old Clinic", "a%2Cb", "a,b"}


@pytest.mark.parametrize("suspends", [True, False])
def test_an_unreadable_file_suspends_unless_the_policy_says_otherwise(tmp_path, suspends):
    parties(tmp_path, a="member")
    read(tmp_path / "a", {} if suspends else {"suspend_if_unreadable": False})
    guard = guard_of_caller("test", Sources(folder=tmp_path / "a"))
    guard.unreadable = frozenset({"crl.pem"})
    assert bool(guard.suspension(Identity("b", "client", 1))) == suspends
