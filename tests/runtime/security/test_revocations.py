"""A revocation takes effect in every member or is refused aloud, and pycoll agrees with `openssl verify`."""

import itertools
import random
import shutil
from contextlib import closing
from datetime import timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from support.company import certified, leaf, write_identity
from support.effort import QUICK
from support.federations import NAMES, Deployment, Waves
from support.launch import check_command, run_command
from support.secure_jobs import command, ends, keys, last_words, parties, well
from support.waiting import DEADLINE, Flags, until

import pycoll
from pycoll.runtime.control.dial import dial
from pycoll.runtime.control.server import Listener
from pycoll.runtime.control.sockets import bind
from pycoll.runtime.security.authority import Authority
from pycoll.runtime.security.authority_folder import AuthorityFolder
from pycoll.runtime.security.certificates import DER, identity_of, now, read_certificate, write_key, write_public
from pycoll.runtime.security.key import Key
from pycoll.runtime.security.rank_guard import Sources, guard_of_caller

needs_openssl = pytest.mark.skipif(not shutil.which("openssl"), reason="no openssl")
HOLD, REMOVE = x509.ReasonFlags.certificate_hold, x509.ReasonFlags.remove_from_crl
UNKNOWN = x509.UnrecognizedExtension(x509.ObjectIdentifier("1.2.3.4"), b"\5\0")
START = now()


def key_id(authority):
    return x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.key.public_key())


def issued(subject, issuer=None, serial=None, path_length=None):
    """A party's if it has a serial, else a CA. Both have key identifiers, by which OpenSSL tells two keys apart."""
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string(subject)
    above, dates = issuer.certificate.subject if issuer else name, (START - timedelta(9), START + timedelta(30))
    builder = x509.CertificateBuilder(above, name, key.public_key(), serial or x509.random_serial_number(), *dates)
    builder = builder.add_extension(x509.BasicConstraints(not serial, path_length), True)
    builder = builder.add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), False)
    issuer = issuer or Authority(key, None)
    return Authority(key, builder.add_extension(key_id(issuer), False).sign(issuer.key, hashes.SHA256()))


def listing(issuer, entries=(), hours=-1, number=None, *, lasts=99, extra=None, name=None):
    """entries: serials, or their reasons by serial. hours: from now to its date. extra: a critical extension."""
    date = START + timedelta(hours=hours)
    revoked = []
    for serial in entries:
        entry = x509.RevokedCertificateBuilder(serial, date)
        if reason := isinstance(entries, dict) and entries[serial]:
            entry = entry.add_extension(x509.CRLReason(reason), False)
        revoked.append(entry.build())
    name = x509.Name.from_rfc4514_string(name) if name else issuer.certificate.subject
    builder = x509.CertificateRevocationListBuilder(name, date, date + timedelta(hours=lasts), [], revoked)
    for value in filter(None, (key_id(issuer), number and x509.CRLNumber(number), extra)):
        builder = builder.add_extension(value, value is extra)
    is_ec = isinstance(issuer.key, ec.EllipticCurvePrivateKey)
    return builder.sign(issuer.key, hashes.SHA256() if is_ec else None)


ROOT, STRANGER = issued("CN=root"), issued("CN=stranger")
OLD, NEW = (issued("CN=issuing", ROOT, path_length=0) for _ in range(2))  # one CA with two keys
OWN, PEER = issued("CN=a,OU=member", OLD, 1), issued("CN=b,OU=member", OLD, 2)


@pytest.fixture
def guard(tmp_path):
    numbers = itertools.count()

    def make(lists=(), trusted=(OLD,), own=OWN, chain=()):
        folder = write_identity(tmp_path / str(next(numbers)), own, chain, trusted)
        if lists:
            write_public(folder / "crl.pem", *lists)
        return guard_of_caller("test", Sources(folder=folder))

    return make


def offer(guard, *lists):
    refusal = guard.offer_revocations(b"".join(each.public_bytes(DER) for each in lists))
    guard.review()
    return refusal


def is_revoked(guard, who=PEER):
    return guard.denial(identity_of(who.certificate), ["join"]) is not None


def openssl_revokes(folder):
    words = "openssl verify -partial_chain -CAfile ca.pem -CRLfile crl.pem -crl_check cert.pem"
    done = run_command(words.split(), DEADLINE, cwd=folder)
    assert done.returncode == 0 or "certificate revoked" in done.stderr + done.stdout, done
    return done.returncode != 0


@needs_openssl
def test_random_lists_revoke_what_openssl_verify_says(guard):
    verdicts = []
    for seed in range(25 if QUICK else 1000):
        draw = random.Random(seed)
        issuer, trusted = draw.choice([(OLD, [OLD]), (NEW, [NEW]), (OLD, [NEW, OLD]), (NEW, [OLD, ROOT, NEW])])
        own, hours = issued("CN=a,OU=member", issuer, 1), draw.sample(range(-50, 0), 6)
        lists = [
            listing(
                signer,
                {serial: draw.choice([None, HOLD, REMOVE]) for serial in (1, 2) if draw.random() < 0.7},
                hours.pop(),
                draw.choice([None, 1, 2, 4096]),
                name=draw.choice([None, "CN=ISSUING"]) if signer in (OLD, NEW) else None,
            )
            for signer in (issuer, *draw.choices([OLD, NEW, ROOT, STRANGER], k=draw.randrange(6)))
        ]
        draw.shuffle(lists)
        started, running = guard(lists, trusted, own), guard([], trusted, own)
        assert not any(offer(running, each) for each in lists), seed
        verdicts.append(wanted := openssl_revokes(started.folder))
        for each in (started, running):
            assert (is_revoked(each, own), each.credentials.flaw()) == (wanted, "is revoked" * wanted), seed
    assert set(verdicts) == {False, True}


DELTA = x509.DeltaCRLIndicator(1)


@pytest.mark.parametrize(
    ("first", "second", "wanted"),
    [
        (([2], -1), ([], -1), True),  # Nothing tells which of the two is later.
        (([2], -1, 2), ([], -1, 1), True),
        (([2], -1, 1), ([], -1, 2), False),
        (([2], 5), ([], -1), True),  # The CA's clock is ahead.
        (([2], -1), ([], 9999), True),
        (([2], -2, None, {"lasts": 1}), ([], -3), True),
        (([2], -3), ([], -2, None, {"lasts": 1}), True),
        (([2], -5, None, {"lasts": 1}), ([], -2, None, {"lasts": 1}), False),
        (([2], -2, 1), ([], -1, 2, {"extra": DELTA}), True),
        (([], -2, 1), ([2], -1, 2, {"extra": DELTA}), True),
        (({2: HOLD}, -2, 1), ({2: REMOVE}, -1, 2, {"extra": DELTA}), False),
        (([2], -1, 3), ({2: REMOVE}, -2, 2, {"extra": DELTA}), True),
        (([], -1, 3), ({2: HOLD}, -2, 2, {"extra": DELTA}), False),
        (([2], -2, 2, {"extra": DELTA}), ([], -1, 4, {"extra": x509.DeltaCRLIndicator(3)}), True),
    ],
)
def test_equal_dates_clocks_and_deltas_lose_no_revocation(guard, first, second, wanted):
    lists = [listing(OLD, *each[:3], **dict(*each[3:])) for each in (first, second)]
    for one, other in itertools.permutations(lists):
        assert not offer(running := guard([one]), other)
        assert is_revoked(running) == is_revoked(guard([one, other])) == wanted


def test_a_list_replaces_others_once_its_date_has_come(guard, monkeypatch):
    running = guard([listing(OLD, {2: HOLD}), listing(OLD, [], 1)])
    assert is_revoked(running)
    monkeypatch.setattr("pycoll.runtime.security.revocations.now", lambda: START + timedelta(hours=2))
    running.review()
    assert not is_revoked(running)


def test_an_older_list_is_not_dropped_in_silence(guard, caplog):
    older, later = listing(OLD, [2], -2, 9), listing(OLD, [], -1, 1)
    for act in (lambda: guard([later, older]), lambda: offer(guard([later]), older)):
        caplog.clear()
        act()
        assert "list 9 of" in caplog.text and "is ignored, because the list 1 of" in caplog.text


def test_a_list_that_would_end_all_handshakes_is_refused(guard):
    running, forged = guard(), listing(Authority(STRANGER.key, OLD.certificate), [2])
    assert "critical" in offer(running, listing(OLD, [2], extra=UNKNOWN))
    assert "damaged" in running.offer_revocations(forged.public_bytes(DER)[:-1])
    assert not running.credentials.flaw() and not is_revoked(running)
    without_ids = certified("CN=plain")
    running = guard([], [without_ids, OLD])
    assert "different CA" in offer(running, listing(certified("CN=plain")), listing(OLD, [2])) and is_revoked(running)
    for lists in ([forged], [listing(STRANGER)]):
        with pytest.raises(pycoll.InvalidArgument, match="is from a different CA"):
            guard(lists)
    assert not guard([listing(ROOT)]).objection()


def test_one_key_of_a_ca_is_revoked(guard):
    other = issued("CN=c,OU=member", NEW, 2)
    running = guard([listing(ROOT, [NEW.certificate.serial_number])], [ROOT, OLD, NEW])
    assert is_revoked(running, other) and not is_revoked(running)
    assert is_revoked(guard([listing(NEW, [2])], [OLD, NEW]))  # The old key has no list of its own.


def test_the_log_says_when_open_connections_cannot_be_checked(guard, caplog):
    running = guard([], [ROOT], issued("CN=a,OU=member", ROOT, 1))
    assert not is_revoked(running) and not offer(running, listing(ROOT, [OLD.certificate.serial_number]))
    assert "the CA 'CN=issuing' is in neither" in caplog.text


def test_a_server_that_has_only_the_root_puts_out_the_parties_of_a_revoked_ca(tmp_path):
    training, revoked = Flags(), Flags()
    write_identity(tmp_path / "server", issued("CN=server,OU=member", ROOT, 1), [], [ROOT])
    for serial, name in enumerate(NAMES, 1):
        issuer = OLD if name == "a" else NEW
        write_identity(tmp_path / name, issued(f"CN={name},OU=client", issuer, serial), [issuer], [ROOT])

    class Waits(Waves):
        def train(self, client, parameters, round):
            training.set(0)
            revoked.wait(0)
            return super().train(client, parameters, round)

    with Deployment(tmp_path, tmp_path, host="127.0.0.1", rounds=2, least=4) as site:
        site.serve(lambda report: report.round and revoked.wait(1))
        site.join("a", clients=Waits)
        site.join(*NAMES[1:])
        training.wait(0)
        write_public(tmp_path / "server/crl.pem", listing(ROOT, [OLD.certificate.serial_number]))
        until(lambda: site.events("revocations"))
        revoked.set(0)
        assert "revoked" in last_words(site.end("a"))
        revoked.set(1)
        first, last = site.finish(*NAMES[1:]).reports
    assert 0 not in first.reported and last.reported == [1, 2, 3, 4]


def test_keys_revokes_after_another_tools_lists(guard, tmp_path):
    write_key(tmp_path / "ca/ca-key.pem", OLD.key)
    write_public(tmp_path / "ca/ca.pem", OLD.certificate, ROOT.certificate)
    write_public(tmp_path / "peer.pem", PEER.certificate)
    delta = listing(OLD, {2: REMOVE, 4: REMOVE, 5: None}, -1, 2, extra=DELTA)
    lists = [listing(NEW, [6], 0), listing(OLD, {2: HOLD, 3: None, 4: HOLD}, -2), listing(ROOT), delta]
    write_public(tmp_path / "ca/crl.pem", *lists)
    keys("revoke", tmp_path / "peer.pem", "--ca", tmp_path / "ca")
    written = AuthorityFolder(tmp_path / "ca").lists
    assert sorted(sorted(entry.serial_number for entry in each) for each in written) == [[], [2, 3, 5], [6]]
    assert not offer(running := guard(lists), *written) and is_revoked(running)
    if shutil.which("openssl"):
        assert openssl_revokes(guard([*lists, *written], own=PEER).folder)


@needs_openssl
@pytest.mark.parametrize("kind", ["rsa-pss", "rsa-pss -pkeyopt rsa_pss_keygen_md:sha384"])
def test_rsa_pss_keys_and_sha1_lists(tmp_path, kind):
    (tmp_path / "cnf").write_text("[ca]\ndefault_ca=d\n[d]\ndatabase=db\ncertificate=ca.pem\nprivate_key=ca-key.pem\n")
    new, signed = "openssl req -x509 -nodes -days 9 -newkey", "-CA ca.pem -CAkey ca-key.pem"
    script = f"""touch db
        {new} ec -pkeyopt ec_paramgen_curve:P-256 -keyout ca-key.pem -out ca.pem -subj /CN=ca
        {new} {kind} -keyout key.pem -out request.pem -subj /OU=member/CN=a
        openssl x509 -in request.pem -out cert.pem {signed} -clrext -set_serial 7
        openssl ca -config cnf -gencrl -md sha1 -crldays 9 -out crl.pem
        openssl ca -config cnf -md sha1 -revoke cert.pem
        openssl ca -config cnf -gencrl -md sha1 -crldays 9 -out revoked.pem"""
    check_command(["sh", "-ec", script], DEADLINE, cwd=tmp_path)
    key = Key("", "given", guard_of_caller("test", Sources(folder=tmp_path)))
    with closing(Listener(bind("127.0.0.1"), "monitor", key, print)) as listener:
        dial([f"127.0.0.1:{listener.port}"], key, DEADLINE).close()
    (tmp_path / "revoked.pem").replace(tmp_path / "crl.pem")
    assert command("keys", "show", tmp_path)[1].endswith("is revoked\n")


@pytest.mark.parametrize(("when", "count"), [("before", 0), ("after", 30_000)])
def test_a_list_of_any_size_in_one_folder_reaches_all_members(tmp_path, when, count):
    parties(tmp_path, a="member", b="member", c="member", olga="observer")
    olga = identity_of(read_certificate("test", tmp_path / "olga/cert.pem"))
    large = listing(AuthorityFolder(tmp_path / "ca").authority, [olga.serial, *range(1 << 150, (1 << 150) + count)])
    assert not count or len(large.public_bytes(DER)) > 1 << 20
    if when == "before":
        write_public(tmp_path / "b/crl.pem", large)

    def body(rank):
        comm = pycoll.init()
        comm.barrier()
        if when == "after" and rank == 1:
            write_public(tmp_path / "b/crl.pem", large)
        until(lambda: comm._settings.key.guard.denial(olga, ["watch"]))
        comm.barrier()

    well(ends([{"IDENTITY": tmp_path / name} for name in "abc"], body))


@pytest.mark.parametrize(("fault", "sentence"), [("refuses", "rank 1 refuses a"), ("fails", "rank 1 did not confirm")])
def test_the_sender_learns_that_a_member_has_not_taken_a_list(tmp_path, fault, sentence):
    root, partner = certified("CN=root"), certified("CN=partner")
    write_identity(tmp_path / "a", leaf("a", "member", root), [], [root, partner])
    write_identity(tmp_path / "b", leaf("b", "member", root), [], [root, certified("CN=partner")])

    def body(rank):
        comm, said = pycoll.init(), []
        pycoll.base.logger.log.addFilter(lambda record: said.append(record.getMessage()) or True)
        if fault == "fails" and rank == 1:
            comm._settings.key.guard.offer_revocations = None
        comm.barrier()
        if rank == 0:
            write_public(tmp_path / "a/crl.pem", listing(partner, [2]))
            until(lambda: any(sentence in each for each in said))
        comm.barrier()

    well(ends([{"IDENTITY": tmp_path / name} for name in "ab"], body))
