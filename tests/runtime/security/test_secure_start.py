"""Secure jobs start under every launcher, and ranks that disagree get one sentence."""

import logging
import os
import sys
from contextlib import closing
from datetime import datetime
from pathlib import Path

import numpy as np
import pytest
from cryptography import x509
from support.launch import FileRendezvous, run_command
from support.namespaces import LAUNCHER, Hosts, missing
from support.secure_jobs import SECRET, command, ends, events, forks, keys, last_words, parties, well
from support.waiting import DEADLINE

import _pycoll_startup.torch
import pycoll
from pycoll.runtime.bootstrap.group import make_group
from pycoll.runtime.control.connection import Denied
from pycoll.runtime.control.dial import dial
from pycoll.runtime.control.server import Listener
from pycoll.runtime.control.sockets import bind, free_port
from pycoll.runtime.environment.job_key import job_key
from pycoll.runtime.environment.settings import Settings
from pycoll.runtime.security.authority_folder import AuthorityFolder
from pycoll.runtime.security.certificates import write_public
from pycoll.runtime.security.credentials import Credentials
from pycoll.runtime.security.key import Key
from pycoll.runtime.security.rank_guard import Sources, guard_of_caller

WORKER = Path(__file__).parents[2] / "workers" / "secure_sum.py"
SECURE = {"SECURE": 1, "SECRET": SECRET}


def at_store(folder):
    """A body whose ranks meet in files, which anybody could read, as at torch's store or by MPI."""

    def body(rank):
        comm = pycoll.Communicator(make_group(FileRendezvous(folder, rank, 2, 30), Settings.from_environment()))
        assert comm.allreduce(np.ones(1)) == 2

    return body


@pytest.mark.quick
def test_every_length_arrives_and_resets_are_survived():
    def body(rank):
        comm = pycoll.init()
        link = comm._roster.tcp_link
        assert sum(map(bool, link.certificates())) == 2
        for count in (1, 4090, 4096, 4097, 32768, 33000, 3_000_001):
            x = np.arange(count, dtype=np.int32)
            assert (comm.allreduce(x + rank) == 3 * x + 3).all()
            link.renew()
        assert comm.allgather_object(rank) == [0, 1, 2]

    assert [(end.returncode, end.stderr) for end in ends([SECURE] * 3, body)] == [(0, "")] * 3


@pytest.mark.parametrize(
    ("settings", "sentence"),
    [
        ([SECURE, {"SECRET": SECRET}], "init: rank 0 is secure and rank 1 is not; PYCOLL_SECURE must be the same"),
        ([{}, SECURE], "init: rank 1 is secure and rank 0 is not"),
        ([SECURE, SECURE | {"SECRET": "another"}], "init: rank 1 has a different secret or CA than rank 0"),
        ([SECURE, SECURE | {"TRANSPORT": "mpi"}], "init: transport is mpi, which carries data in plaintext"),
    ],
)
def test_ranks_that_disagree_at_a_store(tmp_path, settings, sentence):
    assert all(sentence in last_words(end) for end in ends(settings, at_store(tmp_path)))


@pytest.mark.parametrize(
    ("settings", "callers", "callees"),
    [
        ([SECURE, SECURE | {"SECURE": 0}], "it encrypts, and this process does not", "it does not encrypt"),
        ([SECURE | {"SECURE": 0}, SECURE], "it does not speak TLS", "it encrypts, and this job does not"),
        ([SECURE, {"SECRET": SECRET}], "it is secure, and this process is not", "it is not secure"),
        ([{"SECRET": SECRET}, SECURE], "it is not secure", "it is secure, and this process is not"),
        ([SECURE, SECURE | {"SECRET": "another"}], "the keys differ", "the keys differ"),
    ],
)
def test_ranks_that_disagree_at_rank_0(settings, callers, callees):
    def body(rank):
        if rank == 0:  # It goes on waiting for a rank that agrees, until its deadline.
            from pycoll.runtime.bootstrap.tcp_rendezvous import TcpRendezvous

            TcpRendezvous._is_late = lambda self: bool(self._listener.refusal)
        pycoll.init()

    first, second = ends(settings, body)
    assert "init: rank 1 was refused by rank 0" in last_words(second) and callers in last_words(second)
    assert "init: rank 1 did not arrive" in last_words(first) and callees in last_words(first)


def test_a_store_gets_nothing_secret(tmp_path, monkeypatch):
    parties(tmp_path, alice="member", bob="member")
    for name, settings in {
        "drawn": [{"SECURE": 1, "RUN_KEY": SECRET}] * 2,
        "certified": [{"IDENTITY": tmp_path / party} for party in ("alice", "bob")],
    }.items():
        (store := tmp_path / name).mkdir()
        well(ends(settings, at_store(store)))
        said = "".join(path.read_text() for path in store.iterdir())
        assert said.count('"key": "given"') == 2 and not any(word in said for word in (SECRET, "alice"))


@pytest.mark.parametrize(
    ("flaw", "sentence"),
    [
        (
            "role",
            "init: rank 1 cannot be a member: party 'bob' with the role client may not be a member; wanted a "
            "certificate that is signed with --role member",
        ),
        ("revoked", "init: rank 1 cannot be a member: the certificate of party 'bob' with the role member is revoked"),
        ("policy", "init: rank 0 refuses rank 1: party 'bob' with the role member may not be a member"),
    ],
)
def test_a_first_rank_that_may_not_be_a_member(tmp_path, flaw, sentence):
    parties(tmp_path, alice="member", bob="client" if flaw == "role" else "member")
    if flaw == "revoked":
        keys("revoke", "bob", "--ca", tmp_path / "ca")
        (tmp_path / "ca/crl.pem").replace(tmp_path / "bob/crl.pem")
    if flaw == "policy":
        (tmp_path / "alice/policy.json").write_text('{"deny": ["party:bob"]}')
    settings = [{"IDENTITY": tmp_path / party} for party in ("alice", "bob")]
    assert all(last_words(end).endswith(sentence) for end in ends(settings, at_store(tmp_path)))


@pytest.mark.parametrize(
    ("settings", "sentence"),
    [
        ({"SECURE": "ture", "SECRET": SECRET}, "PYCOLL_SECURE"),
        ({"SECURE": "0", "IDENTITY": "."}, "wanted one of the two"),
        ({"AUDIT": "audit.jsonl"}, "PYCOLL_AUDIT is set in a job that is not secure"),
        ({"IDENTITY": "nowhere"}, "cert.pem cannot be read: No such file"),
        (SECURE | {"AUDIT": "."}, "wanted a file that can be written"),
        (SECURE | {"POLICY": "nowhere.json"}, "nowhere.json cannot be read"),
    ],
)
def test_a_wrong_setting_never_gives_a_job_in_clear(tmp_path, monkeypatch, settings, sentence):
    monkeypatch.chdir(tmp_path)
    for name, value in settings.items():
        monkeypatch.setenv(f"PYCOLL_{name}", str(value))
    with pytest.raises(pycoll.InvalidArgument, match=sentence):
        Settings.from_environment()


@pytest.mark.parametrize(("secure", "secret"), [(0, "hunter2"), (1, "hunter2"), (0, "0123456789abcdef")])
def test_a_short_secret_warns_once(secure, secret):
    def body(_):
        logging.getLogger("pycoll").addHandler(logging.StreamHandler(sys.stderr))
        for _ in range(2):
            with pycoll.init() as comm:
                comm.barrier()

    well(ended := ends([{"SECURE": secure, "SECRET": secret}] * 2, body))
    said = "".join(end.stderr for end in ended)
    assert said.count("openssl rand -hex 16") == (secret == "hunter2") and secret not in said


def test_signing_with_a_short_secret_warns(tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("PYCOLL_SECRET", "of a party")
    keys("issue", tmp_path, "--party", "alice", "--role", "member")
    assert caplog.text.count("openssl rand -hex 16") == 1


def test_doctor_says_whether_a_job_would_be_in_clear(tmp_path, monkeypatch):
    from pycoll.cli.doctor.check_security import encryption

    assert encryption(between_hosts=True).found.endswith("pycoll/secret")
    monkeypatch.setenv("PYCOLL_SECURE", "0")
    assert "plaintext" in encryption(between_hosts=False).found and encryption(between_hosts=True).status == "warn"
    monkeypatch.setenv("PYCOLL_SECURE", "1")
    assert encryption(between_hosts=True).found.startswith("TLS 1.3 by OpenSSL")
    monkeypatch.setenv("PYCOLL_SECRET", "short")
    assert encryption(between_hosts=True).status == "warn"
    monkeypatch.setenv("PYCOLL_IDENTITY", str(tmp_path))
    assert encryption(between_hosts=True).status == "fail"


@pytest.mark.mpi
@pytest.mark.skipif(bool(missing()), reason=missing())
def test_mpi_starts_and_tcp_carries():
    with Hosts(2) as hosts:
        words = ["env", "PYCOLL_SECURE=1", f"PYCOLL_SECRET={SECRET.split()[1]}", sys.executable, str(WORKER)]
        result = hosts.run(hosts.ranks(Path(sys.prefix), 1, words), DEADLINE)
    assert result.returncode == 0 and result.stdout.count("sum 2 over tcp with 1 certificates") == 2, result


@pytest.mark.parametrize("backend", ["pycoll", "gloo"])
def test_ranks_of_torch(backend):
    dist = pytest.importorskip("torch.distributed")
    import torch

    def body(rank):
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        _pycoll_startup.torch.register()  # `import torch` does this, but it ran before the variables were set.
        dist.init_process_group(backend)
        dist.all_gather_object = None  # It would load what a stranger has pickled.
        dist.all_reduce(x := torch.ones(1))
        assert x == 2 and all(any(link.certificates()) for link in [pycoll.init()._roster.tcp_link])
        assert len(job_key().guard._links) == 1 and dist.group.WORLD.communicator
        dist.barrier()

    well(ends([SECURE] * 2, body))


@pytest.mark.skipif(bool(missing()), reason=missing())
def test_pycoll_run_needs_nothing_set_up(tmp_path):
    with Hosts(2) as hosts:
        line = [sys.executable, "-m", "pycoll.cli", "run", "--secure", "--audit", str(tmp_path / "audit.jsonl")]
        line += ["--hosts", ",".join(f"{name}:2" for name in hosts.names), "--ssh", LAUNCHER, str(WORKER)]
        result = hosts.run(line, DEADLINE)
    assert result.returncode == 0 and result.stdout.count("sum 4 over tcp with 3 certificates") == 4, result
    assert [event["ranks"] for event in events(tmp_path / "audit.jsonl", "start")] == [4, 4]
    (tmp_path / "audit.jsonl.head").unlink()
    assert command("audit", "verify", tmp_path / "audit.jsonl")[0] == 0


@pytest.mark.skipif(bool(missing()), reason=missing())
def test_behind_shared_ports():
    def body(rank):
        if rank < 2:
            os.environ |= {"WORLD_SIZE": "2", "MASTER_PORT": str(port)}
        comm = pycoll.init()
        while comm.size < 3:
            comm = comm.grow()
        assert comm.allreduce(np.ones(100_000)).min() == 3

    port = free_port()
    settings = [SECURE | {"PORT": port}] * 2 + [SECURE | {"PORT": port, "JOIN": f"10.231.0.1:{port}"}]
    with Hosts(3) as hosts, forks(settings, body, hosts, [0, 1, 2]) as ranks:
        assert [(end.returncode, end.stderr) for end in ranks.wait(DEADLINE)] == [(0, "")] * 3


def test_snapshots_are_on_record(tmp_path):
    torch = pytest.importorskip("torch")
    kind = pycoll.Snapshot  # It is imported once, before ranks are forked.

    def body(rank):
        model = torch.nn.Linear(2, 2)
        for folder, encrypt in (("plain", None), ("encrypted", bytes(32))):
            with closing(kind(model, directory=tmp_path / folder, encrypt=encrypt)) as snapshot:
                snapshot.save(7)
                assert snapshot.load() == 7

    well(ends([SECURE | {"AUDIT": tmp_path / "audit.jsonl"}] * 2, body))
    found = events(tmp_path / "audit.jsonl", "snapshot written", "snapshot loaded")
    assert [(event["step"], event["encrypted"]) for event in found] == [(7, False)] * 2 + [(7, True)] * 2


def test_what_a_store_has_changed_is_found(tmp_path):
    class Changing(FileRendezvous):
        def allgather(self, mine):
            return [each.replace(b'"weight": 1', b'"weight": 9') for each in super().allgather(mine)]

    def body(rank):
        pycoll.Communicator(make_group(Changing(tmp_path, rank, 2, 30), Settings.from_environment()))

    assert all("read values from the store that differ" in last_words(end) for end in ends([SECURE] * 2, body))


def test_a_revocation_list_counts_after_its_last_day(tmp_path):
    parties(tmp_path, alice="member", bob="member")
    kept, day = AuthorityFolder(tmp_path / "ca").authority, datetime(2020, 1, 1)
    entry = x509.RevokedCertificateBuilder(Credentials.read("test", tmp_path / "bob").certificate.serial_number, day)
    old = x509.CertificateRevocationListBuilder(kept.certificate.subject, day, day, [], [entry.build()])
    write_public(tmp_path / "alice/crl.pem", old.sign(kept.key, None))
    alice, bob = (Key("", "given", guard_of_caller("test", Sources(folder=tmp_path / p))) for p in ("alice", "bob"))
    with closing(Listener(bind("127.0.0.1"), "monitor", alice, print)) as listener:
        dial([f"127.0.0.1:{listener.port}"], alice, 30).close()
        with pytest.raises(Denied, match="which is revoked"):
            dial([f"127.0.0.1:{listener.port}"], bob, 30)


def test_a_refused_start_does_not_spoil_the_audit_log(tmp_path):
    parties(tmp_path, alice="member", olga="observer")
    audit = {"AUDIT": tmp_path / "audit.jsonl"}
    well(ends([audit | {"IDENTITY": tmp_path / "alice"}], lambda _: pycoll.init()))
    for settings, sentence in (({"IDENTITY": tmp_path / "olga"}, "may not be a member"), (SECURE, "of another secret")):
        assert sentence in last_words(ends([audit | settings], lambda _: pycoll.init())[0])
    assert command("audit", "verify", tmp_path / "audit.jsonl", "--ca", tmp_path / "ca")[0] == 0


@pytest.mark.parametrize("option", [["--secure"], ["--env", "PYCOLL_SECURE=1"], ["--env", "PYCOLL_IDENTITY=own"]])
def test_a_secure_job_is_not_left_to_mpirun(option):
    line = [sys.executable, "-m", "pycoll.cli", "run", "--dry-run", "--ssh", "false"]
    said = run_command([*line, *option, str(WORKER)], env=os.environ | {"SLURM_JOB_NODELIST": "127.0.0.[2-3]"}).stdout
    assert "PYCOLL_SECURE=1" in said and "mpirun" not in said
