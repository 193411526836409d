"""A server and its parties give the bits of the simulation, also while parties and the server come and go."""

import dataclasses
import mmap
import os
import shutil
import signal
import time
import tracemalloc
from contextlib import contextmanager
from types import SimpleNamespace

import numpy as np
import pytest
from released import folders_with
from support.federations import NAMES, Deployment, Waves, identities, simulated
from support.namespaces import Hosts, missing
from support.ports import listening
from support.secure_jobs import command, last_words, parties
from support.waiting import NEVER, Flags, until
from workers.federated_ranks import Alone

import pycoll
from pycoll import federated
from pycoll.federated import Method
from pycoll.federated.deployed import channel, gateway, reply_store


@pytest.fixture(scope="module")
def keys(tmp_path_factory):
    return identities(tmp_path_factory.mktemp("keys"))


@pytest.fixture
def seeded_noise(monkeypatch):
    """A deployment refuses it, but only such noise is the simulation's."""
    monkeypatch.setattr(federated.federation, "check_deployed", lambda *_: None)


class Few(Waves):
    count = 50


METHODS = {
    "mean": Method(evaluate_every=2, count_labels=4),
    "sampled": Method(sample=federated.Uniform(3), optimizer=federated.FedAdam(), seed=5),
    "robust": Method(federated.Krum(1, keep=2)),
    "feedback": Method(codec="topk:0.1", downlink="int8", dropout=federated.RandomDropout(0.3)),
    "secure": Method(secure=federated.Secure(0.5), evaluate_every=1, dropout=lambda round, client: round == client),
    "central": Method(secure=federated.Secure(), privacy=federated.Central(1.0, 0.1, seed=1), seed=1),
    "local": Method(federated.Median(), privacy=federated.Local(1.0, 0.1, seed=1), seed=1),
    "fisher": Method(federated.Fisher(), codec="int8"),
}


def outcome(report):
    return report.reported, report.norm, report.evaluated, report.metrics, report.client_metrics, report.labels


@pytest.mark.parametrize("name", METHODS)
@pytest.mark.usefixtures("seeded_noise")
def test_the_bits_are_the_simulations(keys, tmp_path, name):
    if METHODS[name].privacy:
        pytest.importorskip("dp_accounting.rdp")
    with Deployment(keys, tmp_path, METHODS[name]) as site:
        site.join(*NAMES)
        site.serve()
        got = site.finish(*NAMES)
    reports, parameters = simulated(METHODS[name], 3)
    assert got.parameters.tobytes() == parameters.tobytes() and parameters.any()
    assert list(map(outcome, got.reports)) == list(map(outcome, reports))


def test_a_party_with_its_own_data_alone_trains_as_in_the_simulation(keys, tmp_path):
    torch = pytest.importorskip("torch")
    pytest.importorskip("torch._dynamo")
    torch.manual_seed(0)
    data = [(torch.randn(20, 4), torch.randint(3, (20,))) for _ in NAMES]
    model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(), torch.nn.Linear(8, 3))
    method = Method(federated.Distill(model, torch.randn(30, 4), steps=3), evaluate_every=1)

    def clients(own):
        options = {"balance": "sampling", "augment": lambda x, y: (x + torch.randn_like(x), y), "test": own}
        return federated.TorchClients(model, torch.nn.functional.cross_entropy, own, **options)

    with Deployment(keys, tmp_path, method, clients=lambda: clients([])) as site:
        site.serve()
        without_data = dataclasses.replace(method, aggregate=federated.Distill(model, None))
        for name, own in zip(NAMES, data, strict=True):
            site.join(name, clients=lambda own=own: clients([own]), method=without_data)
        got = site.finish(*NAMES)
    reports, parameters = simulated(method, 3, lambda: clients(data))
    assert got.parameters.tobytes() == parameters.tobytes()
    assert list(map(outcome, got.reports)) == list(map(outcome, reports))


@pytest.mark.slow
@pytest.mark.parametrize("encrypt", [None, bytes(32)], ids=["plain", "encrypted"])
def test_replies_wait_in_files_and_not_in_memory(keys, tmp_path, monkeypatch, encrypt):
    """The first client is the last to answer. Each array travels in several pieces."""
    monkeypatch.setattr(reply_store, "MEMORY", 100)
    for module in (channel, reply_store):
        monkeypatch.setattr(module, "PIECE", 1 << 15)
    trained, names = Flags(), [f"party{number}" for number in range(20)]
    parties(tmp_path, server="member", **dict.fromkeys(names, "client"))

    class Many(Waves):
        count = 250_000

        def __len__(self):
            return len(names)

        def train(self, client, parameters, round):
            if client == 0:
                trained.wait(*range(1, len(names)))
            trained.set(client)
            return parameters + np.float32(0.1) * client

    def check_peak(_):
        assert tracemalloc.get_traced_memory()[1] < (len(names) - 2) * 4 * Many.count

    with Deployment(tmp_path, tmp_path, rounds=1, clients=Many, parties=names) as site:
        site.settings |= {"state": tmp_path / "state", "encrypt": encrypt}
        site.join(*names)
        site.clients = lambda: tracemalloc.start() or Many()
        site.serve(check_peak)
        got = site.finish(*names)
    assert got.parameters.tobytes() == simulated(Method(), 1, Many)[1].tobytes()


@pytest.mark.campaign
@pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")
def test_a_hundred_rounds_outlast_parties_and_the_server(keys, tmp_path):
    """Parties are killed, stopped and cut off, and the server is killed twice. It pauses before round `limit`."""
    method, limit = Method(codec="topk:0.2", optimizer=federated.FedAvgM(0.5)), np.frombuffer(mmap.mmap(-1, 8), int)

    class Slow(Waves):
        def train(self, client, parameters, round):
            time.sleep(0.01)
            return super().train(client, parameters, round)

    def serve():
        site.serve(lambda report: until(lambda: report.round < limit[0]))

    def go_on(rounds):
        """The next fault comes while the server is at work."""
        limit[0] += rounds
        site.reach(lambda report: report.round >= limit[0] - 3)

    @contextmanager
    def coming_back(name):
        arrivals = len(site.events("arrival"))
        yield
        until(lambda: any(event["party"] == name for event in site.events("arrival")[arrivals:]))

    settings = {"state": tmp_path / "state", "silence": 2}
    with Hosts(6) as hosts, Deployment(keys, tmp_path, method, 100, Slow, hosts, **settings) as site:
        with hosts.firewalled(range(1, 6)):
            serve()
            site.join(*NAMES, keeps=True)
            go_on(10)
            assert not any(any(listening(site.processes[name].pids[0]).values()) for name in NAMES)
            site.signal("a")
            go_on(10)
            with coming_back("a"):
                site.join("a", keeps=True)
            go_on(10)
            site.signal("server")
            serve()
            go_on(10)
            site.signal("b", signal.SIGSTOP)
            go_on(10)
            with coming_back("b"):
                site.signal("b", signal.SIGCONT)
        go_on(10)
        with coming_back("c"), hosts.cut_off([3]):
            go_on(10)
        go_on(10)
        site.signal("server")
        serve()
        go_on(10)
        limit[0] = 100
        got = site.finish()

    # A server that dies right after on_round calls it again with the same report.
    reports = list({report.round: report for report in got.reports}.values())
    assert [report.round for report in reports] == list(range(100)) and not any(each.void for each in reports)
    assert all(report == reports[report.round] for report in got.reports) and len(got.reports) <= 102
    assert got.parameters.tobytes() == simulated(method, 100, reports=reports)[1].tobytes()
    for client, round, cause in ((0, 15, "lost its connection"), (1, 45, "sign of life"), (2, 65, "sign of life")):
        assert f"party {NAMES[client]!r}" in (why := reports[round].missing[client]) and cause in why
        assert {(event["round"], event["why"]) for event in site.events("missed update")} >= {(round, why)}
        assert any(client in report.reported for report in reports[round:])
    counted = [event["round"] for event in site.events("round")]
    assert counted == sorted(set(counted))
    assert {*counted, *(event["round"] for event in site.events("resume"))} == set(range(100))
    assert command("audit", "verify", site.audit, "--ca", keys / "ca")[0] == 0


def test_a_party_that_hangs_costs_one_deadline(keys, tmp_path, monkeypatch):
    """Its heartbeats go on, and the update that it sends at last does not count, nor spoil its feedback."""
    released, method = Flags(), Method(deadline=NEVER, codec="topk:0.2")

    class Hangs(Waves):
        def train(self, client, parameters, round):
            if round == 0:
                released.wait(0)
            return super().train(client, parameters, round)

    def next_reply(link, deadline, real=gateway.Gateway.next):
        """The server's clock jumps past the deadline of round 0 once the two others have answered."""
        links.append(link)
        return real(link, deadline)

    def before_report(report):
        if report.round == 1:
            released.set(0)
            until(lambda: not links[0]._sessions[0].request)

    links = []
    clock = SimpleNamespace(monotonic=lambda: time.monotonic() + 2 * NEVER * (len(links) > 2))
    monkeypatch.setattr(gateway.Gateway, "next", next_reply)
    for module in (gateway, federated.rounds):
        monkeypatch.setattr(module, "time", clock)
    with Deployment(keys, tmp_path, method, 4) as site:
        site.join("a", clients=Hangs)
        site.join(*NAMES[1:])
        site.serve(before_report)
        got = site.finish(*NAMES)
        assert "the server says: in round" in site.end("a").stderr
        assert "party 'a' has not answered" in site.end("server").stderr
    assert got.reports[0].missing[0] == "party 'a' did not answer in time"
    assert got.reports[1].missing[0] == "party 'a' is still busy with an earlier request"
    assert 0 in got.reports[-1].reported and sum(report.late for report in got.reports)
    assert got.parameters.tobytes() == simulated(method, 4, reports=got.reports)[1].tobytes()


def test_a_round_that_has_lost_all_parties_is_tried_again(keys, tmp_path):
    class Dies(Waves):
        def train(self, client, parameters, round):
            return os._exit(0) if round == 1 else super().train(client, parameters, round)

    with Deployment(keys, tmp_path, least=5) as site:
        site.serve()
        site.join(*NAMES, clients=Dies)
        for name in NAMES:
            site.end(name)
        site.join(*NAMES)
        assert site.finish(*NAMES).parameters.tobytes() == simulated(Method(), 3)[1].tobytes()


def test_a_sample_of_absent_parties_is_drawn_anew(keys, tmp_path):
    with Deployment(keys, tmp_path, Method(sample=federated.Uniform(1)), 6, wait=0) as site:
        site.serve()
        site.join("a")
        reports = site.finish("a").reports
    assert [report.reported for report in reports] == [[0]] * 6 and any(report.missing for report in reports)


def test_a_second_server_leaves_the_first_alone(keys, tmp_path):
    with Deployment(keys, tmp_path, state=tmp_path / "state") as site:
        site.serve()
        first = site.processes["server"]
        until(lambda: site.port in listening(first.pids[0])["tcp"])
        (draft := tmp_path / ".state.0123abcd.draft").touch()
        site.serve()
        assert "another process is using" in last_words(site.end("server")) and draft.exists() and first.running()


@pytest.mark.usefixtures("seeded_noise")
def test_a_report_is_made_up_for_and_a_restart_between_rounds_costs_no_privacy(keys, tmp_path):
    pytest.importorskip("dp_accounting.rdp")
    method = Method(privacy=federated.Local(1.0, 1.0, seed=1))
    with Deployment(keys, tmp_path, method, state=tmp_path / "state") as site:
        site.join(*NAMES)
        site.serve(lambda report: report.round == 1 and os.kill(os.getpid(), signal.SIGKILL))
        assert site.end("server").returncode == -signal.SIGKILL
        (draft := tmp_path / ".state.0123abcd.draft").touch()
        site.serve()
        got = site.finish(*NAMES)
        assert float(site.end("server").stdout) == method.privacy.epsilon(1e-5, 1, 3)
    assert [report.round for report in got.reports] == [0, 1, 2] and not draft.exists()
    assert got.parameters.tobytes() == simulated(method, 3)[1].tobytes()
    federation = federated.Federation(Waves(), method, Alone())
    assert federation.load(tmp_path / "state") == 3 and np.array_equal(federation.parameters, got.parameters)


def test_a_script_with_several_runs_catches_up(keys, tmp_path):
    def script(deployment, last=4):
        federation = federated.Federation(Waves(), deployment=deployment)
        print([[report.round for report in federation.run(2)] for _ in range(last)], federation.round)

    with Deployment(keys, tmp_path) as site:
        server = federated.Server(site.port, NAMES, keys / "server", tmp_path / "state", least=5)
        for last, wanted in ((2, "[[0, 1], [2, 3]] 4"), (4, "[[], [], [4, 5], [6, 7]] 8")):
            site.fork("server", lambda last=last: script(server, last))
            for name in NAMES:
                site.fork(name, lambda name=name, last=last: script(federated.Party(site.address, keys / name), last))
            assert site.end("server").stdout.strip() == wanted
            assert {site.end(name).stdout.split()[-1] for name in NAMES} == {wanted[-1]}


@pytest.mark.parametrize("sample", folders_with("deployed"), ids=lambda folder: folder.name)
def test_stored_states_go_on(keys, tmp_path, sample):
    """They are from two rounds of this method, and are stored under the names that a Deployment gives them."""
    method = Method(codec="topk:0.2", optimizer=federated.FedAvgM(0.5), evaluate_every=1)
    shutil.copytree(sample / "deployed", tmp_path, dirs_exist_ok=True)
    with Deployment(keys, tmp_path, method, 4, Few, state=tmp_path / "state") as site:
        site.serve()
        site.join(*NAMES, keeps=True)
        got = site.finish(*NAMES)
    reports, parameters = simulated(method, 4, Few)
    np.testing.assert_allclose(got.parameters, parameters, rtol=1e-5, atol=1e-7)
    assert [report.client_metrics.keys() for report in got.reports] == [reports[1].client_metrics.keys()] * 3


@pytest.mark.parametrize(
    ("settings", "sentence"),
    [
        ({"parties": NAMES[::-1]}, "has the parties a,b,c,d,e, wanted a list that starts with these"),
        ({"encrypt": bytes(32)}, "is not encrypted"),
        ({"state": "a/state"}, "cannot write"),
        ({"state": "a"}, "is not a deployed server's state"),
        ({"state": None, "timeout": 0.1}, "has 0 clients after 0.1 s, wanted at least 1; party 'a' is not connected"),
    ],
)
def test_a_server_that_cannot_go_on_says_why(keys, tmp_path, monkeypatch, settings, sentence):
    monkeypatch.chdir(shutil.copytree(folders_with("deployed")[0] / "deployed", tmp_path / "copy"))
    with Deployment(keys, tmp_path, clients=Few, **({"state": "state"} | settings)) as site:
        site.serve()
        assert sentence in last_words(site.end("server"))


@pytest.mark.parametrize(
    ("make", "sentence"),
    [
        (lambda: federated.Server(0, NAMES), "port is 0"),
        (lambda: federated.Server(1, "abc"), "parties is 'abc', wanted a list"),
        (lambda: federated.Server(1, ["a", "b", "a"]), "has 'a' 2 times"),
        (lambda: federated.Server(1, ["a b"]), "the party is 'a b'"),
        (lambda: federated.Server(1, NAMES, least=6), "least is 6"),
        (lambda: federated.Server(1, NAMES, encrypt="key"), "encrypt is given without state"),
        (lambda: federated.Party("localhost"), "wanted the server's host:port"),
        (lambda: federated.Federation(Waves(), deployment="localhost:1"), "wanted a Server, a Party or None"),
        (lambda: federated.Federation(Waves(), deployment=federated.Party("localhost:1")), "there is no identity"),
        (
            lambda: federated.Federation(Waves(), Method(federated.Krum(2)), deployment=federated.Server(1, NAMES)),
            "parties has 5 names, wanted at least 7 for Krum",
        ),
    ],
)
def test_bad_settings_are_named(make, sentence):
    with pytest.raises(pycoll.InvalidArgument, match=sentence):
        make()


@pytest.mark.parametrize(
    ("words", "sentence"),
    [
        ("serve --port 1 --parties a,a --identity x s.py", "parties has 'a' 2 times"),
        ("serve --port 1 --parties @nowhere --identity x s.py", "nowhere"),
        ("join --server localhost:1 s.py", "there is no identity"),
        ("join --server localhost:1 --identity x nothing.py", "the script nothing.py does not exist"),
    ],
)
def test_the_command_refuses_with_a_sentence(words, sentence):
    code, said = command("federate", *words.split())
    assert code == 2 and sentence in said and said.count("\n") == 1
