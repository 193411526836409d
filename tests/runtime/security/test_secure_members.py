"""Who gets into a secure job that is under way, who is put out, and what its audit log says of it."""

import json
import os
import shutil
import signal
import socket
import ssl
import subprocess
import threading
import urllib.error
import urllib.request
from contextlib import closing

import pytest
from support.ports import listening
from support.secure_jobs import SECRET, Job, command, ends, events, forks, keys, last_words, parties
from support.waiting import DEADLINE, Flags, until

import pycoll
from pycoll.runtime.control.connection import Denied
from pycoll.runtime.control.dial import dial
from pycoll.runtime.control.sockets import free_port
from pycoll.runtime.security.guard import Guard
from pycoll.runtime.security.key import Key
from pycoll.runtime.security.rank_guard import Sources, guard_of_caller

MEMBERS = ("alice", "bob", "carol")


def job_of(folder, **settings):
    parties(folder, **dict.fromkeys(MEMBERS, "member"), olga="observer", adam="admin", cleo="client")
    return Job(folder, [{"IDENTITY": folder / party} | settings for party in MEMBERS])


def refusal_of(job, **settings):
    (end,) = ends([{"JOIN": job.address} | settings], lambda _: pycoll.init())
    assert f"TransportError: init: the join was refused at {job.address}: " in last_words(end)
    return last_words(end)


def as_party(monkeypatch, folder, *words):
    with monkeypatch.context() as patch:
        patch.setenv("PYCOLL_IDENTITY", str(folder))
        return command(*words)


def revoke(folder, who, told):
    keys("revoke", who, "--ca", folder / "ca")
    shutil.copy(folder / "ca/crl.pem", folder / told)


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    """It is to go on with the same members whatever a test does."""
    folder = tmp_path_factory.mktemp("job")
    parties(folder, mallory="member")
    keys("issue", folder / "old", "--party", "old", "--role", "member", "--ca", folder / "ca", "--days", "1e-9")
    keys("revoke", "mallory", "--ca", folder / "ca")
    parties(folder / "elsewhere", fred="member")
    shutil.copytree(folder / "elsewhere/fred", folder / "trusting")
    shutil.copy(folder / "ca/ca.pem", folder / "trusting")
    (folder / "trusting/crl.pem").unlink()
    job = job_of(folder, METRICS=f"127.0.0.1:{(port := free_port())}")
    job.metrics_port = port
    with job:
        yield job
        job.goes_on([0, 1, 2])
    assert [end.returncode for end in job.ends] == [0, 0, 0]
    code, said = command("audit", "verify", job.audit, "--ca", folder / "ca")
    assert code == 0 and "signed by alice, bob, carol" in said and "not closed" not in said


@pytest.mark.parametrize(
    ("identity", "sentence", "reason", "party"),
    [
        ("old", "it refuses this process's certificate, which has expired", "expired", "old"),
        ("mallory", "it refuses this process's certificate, which is revoked", "revoked", "mallory"),
        ("trusting", "it trusts another authority", "foreign", "fred"),
        ("elsewhere/fred", "its certificate is from another authority", "foreign", None),
        ("olga", "party 'olga' with the role observer may not be a member", "role", "olga"),
        ("cleo", "client may not be a member; wanted a certificate that is signed with --role member", "role", "cleo"),
        ({"SECURE": 1, "SECRET": "a guess"}, "the keys differ", "foreign", None),
        ({"SECRET": "a guess"}, "it is secure, and this process is not", "no certificate", None),
        ({"SECURE": 0, "SECRET": "a guess"}, "it encrypts, and this process does not", "clear", None),
    ],
)
def test_a_newcomer_is_refused(running, identity, sentence, reason, party):
    before = len(events(running.audit, "refusal"))
    settings = identity if isinstance(identity, dict) else {"IDENTITY": running.folder / identity}
    assert sentence in refusal_of(running, **settings)
    (event,) = until(lambda: events(running.audit, "refusal")[before:])
    assert (event["service"], event["reason"], event.get("party")) == ("join", reason, party)


def test_an_observer_watches_and_only_an_admin_evicts(running, monkeypatch):
    at, folder = ("--at", running.address), running.folder
    code, said = as_party(monkeypatch, folder / "olga", "top", "--once", "--json", *at)
    assert code == 0 and {row["rank"] for row in json.loads(said)["ranks"]} == {0, 1, 2}
    code, said = as_party(monkeypatch, folder / "cleo", "top", "--once", *at)
    assert code == 2 and "party 'cleo' with the role client may not watch" in said
    for party in ("olga", "alice"):
        code, said = as_party(monkeypatch, folder / party, "evict", "bob", *at)
        assert code == 2 and said.endswith("may not evict\n")
    code, said = command("evict", "bob", *at)
    assert code == 2 and "the keys differ" in said


def test_a_holder_of_the_secret_watches(tmp_path, monkeypatch):
    monkeypatch.setenv("PYCOLL_SECRET", SECRET)
    with Job(tmp_path, [{"SECURE": 1}] * 2) as job:
        for secure in "1", "":
            monkeypatch.setenv("PYCOLL_SECURE", secure)
            code, said = command("top", "--once", "--json", "--at", job.address)
            assert code == 0 and len(json.loads(said)["ranks"]) == 2
    assert [event["reason"] for event in events(job.audit, "refusal")] == ["no certificate"]


def test_an_observer_gets_no_state(running):
    key = Key("", "given", guard_of_caller("test", Sources(folder=running.folder / "olga")))
    with closing(dial([running.address], key, 30)) as member, pytest.raises(Denied, match="may not fetch state"):
        member.request("ask", b"", 30)
        member.receive(30)


@pytest.mark.skipif(not shutil.which("openssl"), reason="no openssl")
def test_every_port_speaks_tls_to_an_independent_client(running):
    def s_client(port, *options):
        line = ["openssl", "s_client", "-connect", f"127.0.0.1:{port}", "-brief", "-verify_return_error", "-ign_eof"]
        line += ["-CAfile", running.folder / "ca/ca.pem", *options]
        # The line is no request, so a callee that has accepted the certificate ends the connection without an alert.
        done = subprocess.run(line, input=b"?" * 9000, capture_output=True, timeout=60)
        return done.stderr.decode()

    own = ["-cert", running.folder / "olga/cert.pem", "-key", running.folder / "olga/key.pem"]
    ports = listening(running.forks.pids[0])["tcp"]
    assert len(ports) == 4, "join, data, monitor and metrics"
    for port in ports:
        said = s_client(port, *own)
        assert "TLSv1.3" in said and "Verification: OK" in said and "alert" not in said, said
        assert "alert certificate required" in s_client(port)
        assert "alert protocol version" in s_client(port, *own, "-tls1_2")
    refused = {"join", "data", "monitor", "metrics"}
    until(
        lambda: {e["service"] for e in events(running.audit, "refusal") if e["reason"] == "no certificate"} == refused
    )


def test_metrics_need_a_certificate(running):
    def scrape(party):
        context = ssl.create_default_context(cafile=running.folder / "ca/ca.pem")
        context.load_cert_chain(running.folder / party / "cert.pem", running.folder / party / "key.pem")
        with context.wrap_socket(socket.create_connection(place, 30), server_hostname="pycoll") as connection:
            connection.sendall(b"GET /metrics HTTP/1.1\r\nHost: pycoll\r\n\r\n")
            return connection.recv(16384)

    place = "127.0.0.1", running.metrics_port
    assert (answer := scrape("olga")).startswith(b"HTTP/1.1 200 OK") and b"# HELP pycoll_" in answer
    assert scrape("cleo").startswith(b"HTTP/1.1 403")
    with pytest.raises((urllib.error.URLError, ConnectionError)):
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://127.0.0.1:{place[1]}", timeout=30)


@pytest.mark.parametrize("transport", ["tcp", "shm"])
@pytest.mark.parametrize("how", ["evicted", "revoked"])
def test_a_member_is_put_out_and_stays_out(tmp_path, monkeypatch, how, transport):
    # Otherwise a busy rank is disconnected before it gets the revocation list.
    monkeypatch.setattr("pycoll.runtime.monitor.observer._REVOCATION_TIMEOUT", DEADLINE)
    with job_of(tmp_path, TRANSPORT=transport) as job:
        parties(tmp_path, dave="member")  # Its list is from before the revocation.
        if how == "evicted":
            code, said = as_party(monkeypatch, tmp_path / "adam", "evict", "carol", "--at", job.address)
            assert (code, said) == (0, "party 'carol' is evicted by 3 ranks; it had rank 2\n")
        else:
            (tmp_path / "bob/cert.pem").write_text("a bad file beside the list")
            revoke(tmp_path, "carol", told="bob")
            until(lambda: any(e["writer"]["pid"] == job.forks.pids[0] for e in events(job.audit, "revocations")))
        job.goes_on([0, 1])
        assert how in refusal_of(job, IDENTITY=tmp_path / "carol", TRANSPORT=transport)

        def newcomer(_):
            comm = pycoll.init()
            (tmp_path / "address").write_text(comm.join_address)
            job.run(0)

        settings = {"IDENTITY": tmp_path / "dave", "JOIN": job.address, "TRANSPORT": transport, "AUDIT": job.audit}
        with forks([settings], newcomer) as fourth:
            job.goes_on([0, 1, 3])
            job.address = (tmp_path / "address").read_text()
            until(lambda: any(e["writer"]["pid"] in fourth.pids for e in events(job.audit, "eviction", "revocations")))
            assert how in refusal_of(job, IDENTITY=tmp_path / "carol", TRANSPORT=transport)
            (tmp_path / "stop").touch()
            assert fourth.wait(60)[0].returncode == 0
    assert [end.returncode for end in job.ends[:2]] == [0, 0]
    assert "PartitionLost: shrink: rank 2 is no longer a member" in (said := last_words(job.ends[2])) and how in said
    changes = [(event["event"], event["member"]) for event in events(job.audit, "loss", "join", "invitation")]
    assert changes == [("loss", 2), ("invitation", 3), ("join", 3)]


def test_a_revocation_reaches_members_that_were_stopped_when_it_came(tmp_path):
    with job_of(tmp_path, TRANSPORT="tcp", HEARTBEAT=DEADLINE) as job:
        job.goes_on([0, 1, 2])
        for pid in job.forks.pids[1:]:
            os.kill(pid, signal.SIGSTOP)
        try:
            revoke(tmp_path, "cleo", told="alice")
            until(lambda: events(job.audit, "revocations"))  # It is recorded after the first attempt to pass it on.
        finally:
            for pid in job.forks.pids[1:]:
                os.kill(pid, signal.SIGCONT)
        until(lambda: len(events(job.audit, "revocations")) == 3)


def test_a_member_that_ignores_its_eviction_gets_no_further_sum(tmp_path, monkeypatch):
    class Ignoring(Job):
        def run(self, rank):
            if rank == 2:
                Guard.evict = lambda *_: None
            super().run(rank)

    parties(tmp_path, **dict.fromkeys(MEMBERS, "member"), adam="admin")
    with Ignoring(tmp_path, [{"IDENTITY": tmp_path / party} for party in MEMBERS]) as job:
        assert as_party(monkeypatch, tmp_path / "adam", "evict", "carol", "--at", job.address)[0] == 0
        before = job.steps.copy()
        job.goes_on([0, 1])
        assert job.steps[2] <= before[0] + 1 < job.steps[0]  # It may have had the bytes of one more.
        os.kill(job.forks.pids[2], signal.SIGKILL)  # It would wait for the others until its timeout.
    assert [event["reason"] for event in events(job.audit, "expulsion")] == ["evicted"] * 2


@pytest.mark.slow
def test_certificates_and_policies_change_without_a_restart(tmp_path, monkeypatch):
    renewed = Flags()

    class Watching(Job):
        def run(self, rank):
            link = pycoll.init()._roster.tcp_link
            former = link.certificates()[1]

            def watch():
                until(lambda: rank == 1 or link.certificates()[1] != former)
                renewed.set(rank)

            threading.Thread(target=watch, daemon=True).start()
            super().run(rank)

    parties(tmp_path, **dict.fromkeys(MEMBERS, "member"), olga="observer")
    with Watching(tmp_path, [{"IDENTITY": tmp_path / party} for party in MEMBERS]) as job:
        job.goes_on([0, 1, 2])
        shutil.copy(tmp_path / "bob/cert.pem", tmp_path / "former.pem")
        (tmp_path / "bob/cert.pem").write_text("half a file")
        (tmp_path / "alice/policy.json").write_text('{"watch": ["admin"]}')
        until(lambda: [event["watch"] for event in events(job.audit, "policy")] == [["admin"]])
        assert as_party(monkeypatch, tmp_path / "olga", "top", "--once", "--at", job.address)[0] == 2
        keys("sign", tmp_path / "bob", "--ca", tmp_path / "ca", "--days", "400")
        renewed.wait(0, 2)
        revoke(tmp_path, tmp_path / "former.pem", told="alice")
        until(lambda: len(events(job.audit, "revocations")) == 3)
        job.goes_on([0, 1, 2])
    assert [end.returncode for end in job.ends] == [0, 0, 0] and not events(job.audit, "expulsion")
    assert [event["party"] for event in events(job.audit, "renewal")] == ["bob"]
    assert command("audit", "verify", job.audit, "--ca", tmp_path / "ca")[0] == 0
