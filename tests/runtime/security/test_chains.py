"""Intermediate CAs, bundles of roots and encrypted keys. TLS, `pycoll keys show` and the audit log agree on them."""

import itertools
from contextlib import closing

import pytest
from cryptography import x509
from support.company import certified, leaf, write_identity
from support.secure_jobs import command, ends, keys, parties, well
from support.waiting import DEADLINE

import pycoll
from pycoll.runtime.control.connection import Denied
from pycoll.runtime.control.dial import dial
from pycoll.runtime.control.server import Listener
from pycoll.runtime.control.sockets import bind
from pycoll.runtime.security.audit import AuditLog
from pycoll.runtime.security.audit_verification import verify
from pycoll.runtime.security.certificates import DER, write_key, write_public
from pycoll.runtime.security.credentials import Credentials
from pycoll.runtime.security.key import Key
from pycoll.runtime.security.rank_guard import Sources, guard_of_caller

ROOT, PARTNER = certified("CN=root"), certified("CN=partner")
MIDDLE, SIBLING = certified("CN=middle", ROOT), certified("CN=sibling", ROOT)
ISSUING = certified("CN=issuing", MIDDLE)
#: What follows the certificate in cert.pem, and what ca.pem has.
ARRANGEMENTS = [
    ([ISSUING, MIDDLE], [ROOT]),
    ([ROOT, MIDDLE, ISSUING, ISSUING], [PARTNER, ROOT, ROOT]),
    ([], [ROOT, ISSUING, MIDDLE]),
    ([ISSUING], [MIDDLE, ROOT]),
    ([ISSUING, MIDDLE, ROOT], [ISSUING]),
]


@pytest.fixture
def guard(tmp_path):
    numbers = itertools.count()

    def make(chain, trusted, own=None, lists=()):
        folder = write_identity(tmp_path / str(next(numbers)), own or leaf("a", "member", ISSUING), chain, trusted)
        if lists:
            write_public(folder / "crl.pem", *lists)
        return guard_of_caller("test", Sources(folder=folder))

    return make


def connect(caller, callee):
    with closing(Listener(bind("127.0.0.1"), "monitor", Key("", "given", callee), print)) as listener:
        dial([f"127.0.0.1:{listener.port}"], Key("", "given", caller), DEADLINE).close()


@pytest.mark.slow
def test_the_usual_arrangements_meet(guard):
    lists = [each.revoke([1]) for each in (ROOT, MIDDLE, ISSUING)]
    guards = [guard(*each, lists=some) for each in ARRANGEMENTS for some in ([], lists[:1], lists)]
    for one in guards:
        assert not one.objection()
        AuditLog(log := one.folder / "audit", one.credentials).close()
        assert verify(log).is_closed and verify(log, PARTNER.certificate, ROOT.certificate).is_closed
        for other in guards[::4]:
            connect(one, other)
    assert command("audit", "verify", log, "--ca", guard([], [PARTNER, SIBLING]).folder)[0] == 1
    connect(guard([], [ISSUING]), guard([], [ISSUING], lists=lists))


def test_a_job_of_several_cas(guard, tmp_path):
    guards = [
        guard([ISSUING, MIDDLE], [ROOT, PARTNER]),
        guard([], [SIBLING, PARTNER, ROOT], leaf("b", "member", SIBLING)),
        guard([], [PARTNER, ROOT], leaf("c", "member", PARTNER)),
    ]
    settings = [{"IDENTITY": each.folder, "AUDIT": tmp_path / "audit"} for each in guards]
    well(ends(settings, lambda _: pycoll.init().barrier()))
    assert "signed by a, b, c;" in command("audit", "verify", tmp_path / "audit", "--ca", guards[0].folder)[1]


def test_what_tls_refuses_is_not_shown_as_valid(guard):
    last = certified("CN=last", ROOT, x509.BasicConstraints(True, 0))
    for chain, cause in (
        ([ISSUING], "if 'CN=middle' is an intermediate CA, append"),
        ([PARTNER], "from another authority"),
        ([certified("CN=same name", certified("CN=root"))], "from another authority"),
        ([certified("CN=old", ROOT, days=-1)], "with its CA 'CN=old'"),
        ([leaf("b", "member", ROOT)], "invalid CA"),
        ([certified("CN=too deep", last), last], "path length"),
    ):
        refused = guard(chain, [ROOT], leaf("a", "member", chain[0]))
        code, said = command("keys", "show", refused.folder)
        assert code == 2 and cause in said
        with pytest.raises(Denied):
            connect(guard(*ARRANGEMENTS[0], lists=[ROOT.revoke([])]), refused)


def test_a_certificate_for_clients_only(guard):
    usage = x509.ExtendedKeyUsage([x509.ExtendedKeyUsageOID.CLIENT_AUTH])
    client = guard([], [ROOT], certified("CN=a,OU=member", ROOT, usage))
    assert "TLS server authentication" in keys("show", client.folder) and client.objection()
    connect(client, guard(*ARRANGEMENTS[0]))


@pytest.mark.parametrize("trusted", [[ROOT], [ISSUING, MIDDLE, ROOT]])
def test_revocation_at_each_level(guard, trusted):
    own = leaf("a", "member", ISSUING)
    caller = guard(*ARRANGEMENTS[0], own)
    for revoked, issuer in itertools.pairwise([own, ISSUING, MIDDLE, ROOT]):
        serials = [revoked.certificate.serial_number]
        callee = guard([SIBLING], trusted, leaf("b", "member", SIBLING), [SIBLING.revoke(serials)])
        connect(caller, callee)  # The same number means another certificate at another CA.
        for each in (issuer.revoke(serials, older := issuer.revoke([])), older):
            callee.offer_revocations(each.public_bytes(DER))
        callee.review()
        with pytest.raises(Denied, match="revoked"):
            connect(caller, callee)
        if revoked is own or ISSUING in trusted:
            assert callee.denial(caller.identity, ["join"]).reason == "revoked"


def test_a_renewal_may_change_the_intermediate_but_not_the_root(guard):
    running = guard(*ARRANGEMENTS[0])
    with pytest.raises(pycoll.InvalidArgument, match="different party, role or CA"):
        running.renew(guard([], [PARTNER], leaf("a", "member", PARTNER)).credentials)
    running.renew(guard([], [SIBLING, ROOT], leaf("a", "member", SIBLING)).credentials)
    connect(running, guard(*ARRANGEMENTS[0], lists=[ROOT.revoke([])]))
    assert Credentials.from_hex(running.for_observer()).chain[1:] == [SIBLING.certificate]


def test_keys_signs_and_revokes_as_an_intermediate(guard, tmp_path):
    write_key(tmp_path / "ca/ca-key.pem", SIBLING.key)
    write_public(tmp_path / "ca/ca.pem", ROOT.certificate, SIBLING.certificate)
    parties(tmp_path, b="member")
    connect(guard_of_caller("test", Sources(folder=tmp_path / "b")), guard(*ARRANGEMENTS[0]))
    assert keys("revoke", "b", "--ca", tmp_path / "ca").startswith("1 certificate revoked")


def test_bundles_as_they_are_pasted_together(guard):
    whole = guard(*ARRANGEMENTS[0])
    file = whole.folder / "cert.pem"
    write_public(file, *reversed(whole.credentials.chain))
    text = file.read_text()
    for pasted in (text.replace("-\n-", "--"), text.replace("-\n-", "-\n\ufeff# CA\n-"), text.replace("\n", " \r\n  ")):
        file.write_text(pasted, "utf-16")
        assert Credentials.read("test", whole.folder).chain == whole.credentials.chain
    file.write_text(text + text[:100])
    assert f"damaged at line {len(text.splitlines()) + 1}," in command("keys", "show", whole.folder)[1]


def test_keys_with_a_passphrase(tmp_path, monkeypatch):
    monkeypatch.setenv("PYCOLL_KEY_PASSPHRASE", "open sesame")
    parties(tmp_path, a="member")
    assert all("ENCRYPTED" in (tmp_path / name).read_text() for name in ("a/key.pem", "ca/ca-key.pem"))
    for given, sentence in (("open sesame\r\n", "party 'a'"), ("sesame", "cannot be decrypted"), ("", "is encrypted")):
        monkeypatch.setenv("PYCOLL_KEY_PASSPHRASE", given)
        assert sentence in (said := command("keys", "show", tmp_path / "a")[1]) and "sesame" not in said
