"""`pycoll keys` for an authority and its certificates, and the policy file."""

import shutil

import pytest
from support.secure_jobs import SECRET, command, keys, parties

import pycoll
from pycoll.runtime.security.authority import Authority
from pycoll.runtime.security.certificates import Identity, fingerprint, identity_of
from pycoll.runtime.security.credentials import Credentials
from pycoll.runtime.security.policy import Policy


def refusal(*words):
    code, said = command("keys", *words)
    assert code == 2 and said.count("\n") == 1, said
    return said


def test_the_private_key_stays_where_it_was_made(tmp_path):
    own, office = tmp_path / "own", tmp_path / "office"
    keys("ca", office / "ca")
    keys("request", own, "--party", "clinic-a")
    key = (own / "key.pem").read_bytes()
    shutil.copy(own / "request.pem", office)
    keys("sign", office / "request.pem", "--ca", office / "ca", "--role", "Observer")
    for name in ("cert.pem", "ca.pem", "crl.pem"):  # as a mail program on Windows might save them
        (own / name).write_bytes((office / name).read_text().replace("\n", "\r\n").encode("utf-8-sig"))
    assert keys("show", own).startswith("party 'clinic-a' with the role observer until ")
    assert not any(key in path.read_bytes() for path in office.rglob("*.pem"))
    assert [path.stat().st_mode & 0o777 for path in (own / "key.pem", office / "ca/ca-key.pem")] == [0o600] * 2
    keys("request", own, "--party", "clinic-a")
    assert (own / "key.pem").read_bytes() == key


def test_revoking_a_party_takes_all_of_its_certificates(tmp_path):
    parties(tmp_path, alice="member", bob="member")
    first = Credentials.read("test", tmp_path / "bob").certificate
    keys("sign", tmp_path / "bob", "--ca", tmp_path / "ca")
    assert keys("revoke", "bob", "--ca", tmp_path / "ca").startswith("2 certificates revoked")
    for party in ("alice", "bob"):
        shutil.copy(tmp_path / "ca/crl.pem", tmp_path / party)
    assert refusal("show", tmp_path / "bob").endswith("is revoked\n") and keys("show", tmp_path / "alice")
    assert Credentials.read("test", tmp_path / "alice").revocations.covers(identity_of(first))


def test_what_is_refused(tmp_path):
    parties(tmp_path, alice="member")
    parties(tmp_path / "other", fred="member")
    ca = "--ca", tmp_path / "ca"
    assert "has a ca.pem already" in refusal("ca", tmp_path / "ca")
    assert "wanted 1 to 64 letters" in refusal("request", tmp_path / "x", "--party", "holder of the secret")
    assert "wanted a signing request" in refusal("sign", tmp_path / "alice/cert.pem", *ca)
    assert "wanted --ca FOLDER, or PYCOLL_SECRET" in refusal("sign", tmp_path / "alice")
    assert "for another key" in refusal("issue", tmp_path / "impostor", "--party", "alice", *ca)
    assert "is neither a party" in refusal("revoke", "nobody", *ca) and refusal(
        "revoke", tmp_path / "other/fred/cert.pem", *ca
    )
    for name, sentence in (("crl.pem", "is from a different CA"), ("key.pem", "is for another key")):
        shutil.copy(tmp_path / "other/fred" / name, tmp_path / "alice")
        assert sentence in refusal("show", tmp_path / "alice")


def test_a_secret_is_an_authority_that_never_changes(tmp_path, monkeypatch):
    monkeypatch.setenv("PYCOLL_SECRET", SECRET)
    keys("issue", tmp_path, "--party", "prometheus", "--role", "observer")
    # Audit logs and certificates of earlier releases are checked against it.
    assert keys("show", tmp_path).endswith("issued by the CA 95cea75640d4425d5a7d30c8f20b5d68\n")
    assert fingerprint(Authority.of_secret(SECRET + " ").key.public_key()) not in keys("show", tmp_path)


def test_the_policy(tmp_path):
    def allowed(policy, party, role):
        return " ".join(a for a in ("join", "fetch", "watch", "evict") if policy.allows(Identity(party, role, 1), a))

    by_default = [allowed(Policy(), "a", role) for role in ("member", "client", "observer", "admin", "")]
    assert by_default == ["join fetch watch", "fetch", "watch", "join fetch watch evict", ""]
    (file := tmp_path / "policy.json").write_text('{"fetch": ["party:a"], "deny": ["party:b"]}', "utf-16")
    policy = Policy.read("init", file)
    assert [allowed(policy, party, "member") for party in "abc"] == ["join fetch watch", "", "join watch"]
    for text in ("[]", '{"jion": []}', '{"join": "member"}', '{"join": ["alice"]}', '{"deny": ["party:"]}', "{"):
        file.write_text(text)
        with pytest.raises(pycoll.InvalidArgument, match=f"init: {file} "):
            Policy.read("init", file)


def test_a_renewal_keeps_the_role_and_revives_no_revoked_key(tmp_path):
    parties(tmp_path, olga="observer", adam="admin")
    for party, role in (("olga", "observer"), ("adam", "admin")):
        assert f"with the role {role} " in keys("sign", tmp_path / party, "--ca", tmp_path / "ca")
    keys("revoke", "olga", "--ca", tmp_path / "ca")
    assert "is revoked" in refusal("sign", tmp_path / "olga", "--ca", tmp_path / "ca", "--new-key")
    assert "role observer" in keys("issue", tmp_path / "new", "--party", "olga", "--ca", tmp_path / "ca")


@pytest.mark.parametrize("has_folder", [True, False], ids=["a CA's folder", "a secret"])
def test_a_new_party_is_a_client_whatever_comes_with_its_request(tmp_path, monkeypatch, has_folder):
    def issue(folder, party, *words):
        return keys("issue", tmp_path / folder, "--party", party, *words, *["--ca", tmp_path / "ca"] * has_folder)

    monkeypatch.setenv("PYCOLL_SECRET", SECRET)
    keys("ca", tmp_path / "ca")
    assert "role client" in issue("new", "new")
    for role in ("member", "admin", "observer"):
        issue(role, role, "--role", role, "--days", "1e-9")
        assert f"role {role}" in issue(role, role)
    parties(tmp_path / "other", fred="admin")
    assert "role client" in issue("other/fred", "fred")
    if not has_folder:  # A folder knows the party's key, and refuses another.
        shutil.copy(tmp_path / "admin/cert.pem", tmp_path / "new")
        assert "role client" in issue("new", "admin")
    assert "role client" in issue("admin", "renamed")
