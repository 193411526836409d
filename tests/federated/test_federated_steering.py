"""What a server's program changes between rounds takes effect, or is reported."""

import json
import pickle
import shutil
from functools import partial

import numpy as np
import pytest
from released import HERE
from support.federations import NAMES, Deployment, Waves, identities
from support.launch import run_group
from support.secure_jobs import well
from support.waiting import DEADLINE
from workers.federated_ranks import Alone

import pycoll
from pycoll import federated
from pycoll.federated import Federation, Method
from pycoll.federated.deployed import client as party_module
from pycoll.federated.steering import configure

STOPPED = HERE / "stops-1" / "state"


@pytest.fixture(scope="module")
def keys(tmp_path_factory):
    return identities(tmp_path_factory.mktemp("keys"))


class Adding:
    """Each round adds `step`."""

    metrics, step = ("accuracy", "recall"), 1.0

    def __len__(self):
        return len(NAMES)

    def parameters(self):
        return np.zeros(4, np.float32)

    def samples(self, client):
        return 1

    def configure(self, config):
        self.step = config["step"]

    def train(self, client, parameters, round):
        return parameters + self.step

    def evaluate(self, client, parameters):
        return 10, {"accuracy": client / 10, "recall": np.nan if client == 4 else 0.5}


def torch_clients(has_norm=False, **options):
    torch = pytest.importorskip("torch")
    pytest.importorskip("torch._dynamo")
    torch.manual_seed(0)
    norm = [torch.nn.BatchNorm1d(8)] * has_norm
    model = torch.nn.Sequential(torch.nn.Linear(4, 8), *norm, torch.nn.Linear(8, 3))
    data = [(100 * has_norm + torch.randn(20, 4) * (1 + 99 * has_norm), torch.randint(3, (20,))) for _ in NAMES]
    return federated.TorchClients(model, torch.nn.functional.cross_entropy, data, test=data, **options)


# ---- Weights


@pytest.mark.parametrize("write", [lambda f, x: setattr(f, "parameters", x), lambda f, x: np.copyto(f.parameters, x)])
def test_written_parameters_are_trained_and_saved(write):
    federation = Federation(Adding(), comm=Alone())
    write(federation, np.full(4, 10.0))
    assert (federation.state_dict()["parameters"] == 10).all()
    federation.run(3, lambda report: report.round == 1 and write(federation, np.arange(4)))
    assert federation.parameters.tolist() == [1, 2, 3, 4] and federation.parameters.dtype == np.float32


def test_reading_or_writing_some_parameters_keeps_the_precision_of_the_others():
    plain, written = (Federation(Waves(), comm=Alone()) for _ in range(2))
    plain.run(2), written.run(2, lambda _: written.parameters)
    written.parameters[0] = 5
    ours, theirs = (each.state_dict()["parameters"] for each in (written, plain))
    assert ours[0] == 5 and (ours[1:] == theirs[1:]).all() and (ours != ours.astype(np.float32)).any()


@pytest.mark.parametrize("given", [np.zeros(5), np.zeros((2, 2)), {"weight": 1}, None])
def test_parameters_that_do_not_fit_are_refused(given):
    with pytest.raises(pycoll.InvalidArgument, match="wanted a flat array of 4 numbers"):
        Federation(Adding(), comm=Alone()).parameters = given


def test_weights_loaded_before_the_first_round_must_be_taken_over():
    federation = Federation(clients := torch_clients(), comm=Alone())
    clients.assign(federation.parameters + 1)
    with pytest.raises(pycoll.InvalidArgument, match=r"federation\.parameters = clients\.parameters"):
        federation.run(1)
    federation.parameters = clients.parameters()
    assert not federation.run(1)[0].void


@pytest.mark.parametrize("when", ["between", "on_round", "never"])
def test_weights_loaded_into_the_model_get_a_warning(when, caplog):
    clients = torch_clients()
    federation, other = Federation(clients, comm=Alone()), Federation(clients, comm=Alone())

    def load(now):
        clients.assign(federation.parameters + (now == when))

    federation.run(2, lambda _: load("on_round"))
    other.run(1)
    load("between")
    federation.run(1)
    assert caplog.text.count("federation.parameters = clients.parameters()") >= (when != "never")
    assert when != "never" or not caplog.text


@pytest.mark.parametrize("method", [Method(downlink="int4"), Method(codec="int4", feedback=False)])
def test_codecs_do_not_round_statistics_with_the_weights(method):
    exact, rounded = (Federation(torch_clients(has_norm=True), each, Alone()) for each in (Method(), method))
    before = exact.parameters.copy()
    exact.run(1), rounded.run(1)
    last_layer = slice(-16 - 27, -16)
    moved, came = ((each.parameters - before)[last_layer] for each in (exact, rounded))
    assert np.linalg.norm(came - moved) < 0.7 * np.linalg.norm(moved)


def test_the_last_report_is_of_the_result_and_not_of_its_rounding():
    federation = Federation(clients := Waves(), Method(downlink="int4", evaluate_every=1), Alone())
    report = federation.run(2)[-1]
    assert report.client_metrics[0] == clients.evaluate(0, federation.parameters)[1]


# ---- Metrics


@pytest.mark.parametrize("secure", [None, federated.Secure()])
def test_an_undefined_metric(secure, caplog):
    report = Federation(Adding(), Method(secure=secure, evaluate_every=1), Alone()).run(2)[-1]
    assert report.metrics == pytest.approx({"accuracy": 0.2}, abs=1e-6) and len(report.evaluated) == 5
    assert len(caplog.messages) == 1 and "lacks 'recall', since it is not finite" in caplog.text


@pytest.mark.parametrize("secure", [None, federated.Secure()])
def test_metrics_of_any_size_are_means_over_all_samples(secure):
    class Large(Adding):
        metrics = ("small", "large", "negative", "huge")

        def evaluate(self, client, parameters):
            return 10**client, dict(zip(self.metrics, (client + 1) * factors, strict=True))

    factors = np.array([0.1, 1e12 / 3, -1e9 / 7, 1e30])
    (report,) = Federation(Large(), Method(secure=secure, evaluate_every=1, max_samples=5), Alone()).run(1)
    wanted = dict(zip(Large.metrics, factors[: 3 if secure else 4] * 54321 / 11111, strict=False))
    assert report.metrics == pytest.approx(wanted, rel=1e-9)


# ---- Config


@pytest.mark.parametrize("ranks", [1, 3])
def test_config_and_stop_on_any_number_of_ranks(ranks):
    def body(comm):
        federation = Federation(Adding(), comm=comm)
        reports = federation.run(9, lambda r: r.round == 2 and federation.stop(), config=lambda r: {"step": 10**r})
        assert len(reports) == 3 * (comm.rank == 0) and federation.round == 3 and (federation.parameters == 111).all()
        federation.run(2, config={"step": np.float32(0.5)})
        assert federation.round == 5 and (federation.parameters == 112).all()
        if comm.rank:
            with pytest.raises(pycoll.InvalidArgument, match="is not the server"):
                federation.stop()

    run_group(ranks, body)


def test_a_rate_that_on_round_sets_reaches_other_ranks():
    def result(comm, config=None):
        federation = Federation(clients := torch_clients(), comm=comm)
        halve = None if config else lambda _: setattr(clients, "lr", clients.lr / 2)
        federation.run(3, halve, config=config)
        return federation.parameters

    def body(comm):
        wanted = result(Alone())
        assert (result(comm) == wanted).all() and (result(comm, lambda r: {"lr": 0.1 / 2**r}) == wanted).all()
        assert (result(comm, {"lr": 0.1}) != wanted).any()

    torch_clients()
    run_group(3, body)


@pytest.mark.parametrize(
    ("momentum", "config", "words"),
    [(0.5, None, "'momentum' only on the server"), (0.0, {"learning_rate": 0.1}, "has 'learning_rate', wanted a")],
)
def test_what_cannot_take_effect_is_refused(momentum, config, words):
    def body(comm):
        federation = Federation(clients := torch_clients(), comm=comm)
        with pytest.raises(pycoll.Error, match=words):
            federation.run(2, lambda _: setattr(clients, "momentum", momentum), config=config)

    torch_clients()
    run_group(2, body)


@pytest.mark.parametrize(
    "config",
    [[1], {"a": [1]}, {1: 1}, {"a": np.nan}, {"a": object()}, {"a": "x" * 70_000}, {"lr": -1}, {"epochs": 1.5}],
)
def test_other_values_are_refused_before_the_round(config):
    federation = Federation(torch_clients(), comm=Alone())
    with pytest.raises(pycoll.InvalidArgument, match="in round 0, config"):
        federation.run(1, config=config)
    assert federation.round == 0


@pytest.mark.parametrize(
    "message", [b"\x80\x04K\x01.", b"[]", b'{"lr": NaN}', b'{"batch": 0}', b'{"a": {}}', b"[" * 9999]
)
def test_a_party_refuses_what_is_not_plain(message):
    with pytest.raises(pycoll.InvalidArgument, match="the server's config"):
        configure(torch_clients(), message)


def test_no_value_reaches_privacy_or_a_seed():
    pytest.importorskip("dp_accounting.rdp")
    method, results = Method(privacy=federated.Local(1.0, 2.0, seed=1), seed=0), []
    for config in None, {"privacy": None, "noise": 0, "clip": 1e9, "seed": 5, "budget": 1e9, "_round_settings": "seed"}:
        clients = torch_clients()
        clients.configure = lambda _: None
        federation = Federation(clients, method, Alone())
        federation.run(2, config=config)
        results.append((federation.parameters.tobytes(), federation.epsilon(1e-5)))
    assert results[0] == results[1]


# ---- Deployed


def steer(site, name, state=None):
    server = partial(federated.Server, site.port, identity=site.keys / name, state=state, **site.settings)
    role = server() if name == "server" else federated.Party(site.address, site.keys / name)
    federation = Federation(Adding(), site.method, deployment=role)
    federation.run(9, lambda report: report.round == 2 and federation.stop(), config=lambda round: {"step": 10**round})
    print(json.dumps([federation.round, round(float(federation.parameters[0]))]))


def outcomes(site, state=None):
    for name in "server", *NAMES:
        site.fork(name, partial(steer, site, name, state))
    ends = [site.end(name) for name in ("server", *NAMES)]
    well(ends)
    return [json.loads(next(line for line in end.stdout.splitlines() if line.startswith("["))) for end in ends], ends


@pytest.mark.parametrize("secure", [None, federated.Secure()])
def test_a_deployed_run_ends_early_and_stays_ended_after_a_restart(keys, tmp_path, secure):
    for _ in range(2):
        with Deployment(keys, tmp_path, Method(secure=secure)) as site:
            assert outcomes(site, tmp_path / "state")[0] == [[3, 111]] * 6


def test_the_stored_state_of_a_stopped_run(keys, tmp_path):
    """It is the state of the test above."""
    shutil.copy(STOPPED, tmp_path)
    with Deployment(keys, tmp_path) as site:
        assert outcomes(site, tmp_path / "state")[0] == [[3, 111]] * 6


@pytest.mark.parametrize("other", [-1, 1])
def test_a_party_of_another_release_is_refused_at_once(keys, tmp_path, monkeypatch, other):
    with Deployment(keys, tmp_path) as site:
        site.serve()
        monkeypatch.setattr(party_module, "VERSION", party_module.VERSION + other)
        party = federated.Party(site.address, keys / "a", timeout=DEADLINE)
        with pytest.raises(pycoll.MismatchError, match="wanted the same release of pycoll on both"):
            Federation(site.clients(), deployment=party).run(1)


# ---- What is reported


def losses_of(clients, x, y):
    torch = pytest.importorskip("torch")
    with torch.no_grad():
        return torch.nn.functional.cross_entropy(clients.model(x), y).item()


@pytest.mark.parametrize("form", ["tuple", "dict", "dataset", "loader"])
def test_the_server_evaluates_one_central_test_set(form):
    torch, plain = pytest.importorskip("torch"), torch_clients()
    x, y = map(torch.cat, zip(*plain.data, strict=True))
    dataset = torch.utils.data.TensorDataset(x, y)
    test = {"tuple": (x, y), "dict": {"x": x, "y": y}, "dataset": dataset}.get(form) or torch.utils.data.DataLoader(
        dataset, 7
    )
    clients = federated.TorchClients(plain.model, plain.loss, [{"x": x, "y": y} for x, y in plain.data], test=test)
    federation = Federation(clients, Method(evaluate_every=1, downlink="int4"), Alone())
    report = federation.run(2)[-1]
    clients.assign(federation.parameters)
    assert report.metrics["loss"] == pytest.approx(losses_of(clients, x, y)) and not report.evaluated


def test_the_training_loss_is_that_of_all_samples():
    torch, clients = pytest.importorskip("torch"), torch_clients(lr=1e-12, batch=7)
    clients.data[0] = tuple(each[:3] for each in clients.data[0])
    wanted = losses_of(clients, *map(torch.cat, zip(*clients.data, strict=True)))
    assert Federation(clients, Method(codec="int8"), Alone()).run(1)[0].train_metrics == {"loss": pytest.approx(wanted)}
    assert not Federation(clients, Method(privacy=federated.Local(1.0, 1.0)), Alone()).run(1)[0].train_metrics


def test_the_last_report_of_a_stopped_run_is_of_its_result():
    torch, clients = pytest.importorskip("torch"), torch_clients()
    federation = Federation(clients, Method(evaluate_every=1, downlink="int4"), Alone())
    (report,) = federation.run(5, lambda _: federation.stop())
    clients.assign(federation.parameters)
    assert report.metrics["loss"] == pytest.approx(losses_of(clients, *map(torch.cat, zip(*clients.data, strict=True))))


@pytest.mark.parametrize("is_stored", [False, True])
def test_a_restarted_server_reports_the_training_loss_that_on_round_has_missed(keys, tmp_path, is_stored):
    """The stored sample is the state that the other case writes."""
    wanted = Federation(torch_clients(), comm=Alone()).run(1)[0].train_metrics
    if is_stored:
        shutil.copy(HERE / "training-1" / "state", tmp_path)
    for _ in range(1 if is_stored else 2):
        for name in "state.reported", "reports":
            (tmp_path / name).unlink(missing_ok=True)
        with Deployment(keys, tmp_path, rounds=1, clients=torch_clients, state=tmp_path / "state") as site:
            site.serve()
            site.join(*NAMES)
            well([site.end(name) for name in ("server", *NAMES)])
        report = pickle.loads(bytes.fromhex((tmp_path / "reports").read_text()))
        assert report.train_metrics == pytest.approx(wanted) and wanted["loss"] > 0
