"""Batches, gossip, federations and parameter servers: their state dicts, rounds without samples, and GradScaler."""

import io
from typing import Any

import numpy as np
import pytest

torch = pytest.importorskip("torch")

import pycoll  # noqa: E402
from pycoll import federated, gossip, loopback  # noqa: E402


class Clients:
    def __init__(self, *samples: int) -> None:
        self.samples = samples.__getitem__

    def __len__(self) -> int:
        return 3

    def parameters(self) -> np.ndarray:
        return np.zeros(64, np.float32)

    def train(self, client: int, parameters: np.ndarray, round: int) -> np.ndarray:
        return parameters + np.arange(64, dtype=np.float32) + client


def reloaded(state: Any) -> Any:
    file = io.BytesIO()
    torch.save(state, file)
    file.seek(0)
    return torch.load(file, weights_only=True)


def federation(comm: Any = None) -> federated.Federation:
    method = federated.Method(optimizer=federated.FedAdam(), codec=pycoll.TopK(0.1))
    return federated.Federation(Clients(1, 2, 3), method, comm)


def wrapped(kind: Any, comm: Any = None, prefix: str = "") -> tuple[Any, Any]:
    model = torch.nn.Linear(64, 64, bias=False)
    named = model.named_parameters(prefix)
    return model, kind(torch.optim.SGD(model.parameters(), 0.05), named, comm, codec=pycoll.TopK(0.5))


def used(name: str) -> Any:
    if name == "Batches":
        return pycoll.data.Batches(np.int64(9), 3, seed=np.int64(1))
    if name == "Gossip":
        thing = gossip.Gossip(gossip.Ring(), codec=pycoll.TopK(0.5))
        thing.start(np.ones(8, np.float32))
    elif name == "Federation":
        (thing := federation()).run(2)
    else:
        model, thing = wrapped(pycoll.PSOptimizer if name == "PSOptimizer" else gossip.GossipOptimizer)
        model(torch.rand(64)).sum().backward()
        thing.step()
    return thing


@pytest.mark.parametrize("name", ["Batches", "Gossip", "Federation", "GossipOptimizer", "PSOptimizer"])
def test_a_state_loads_or_is_refused_in_a_sentence(name: str) -> None:
    thing = used(name)
    state = reloaded(thing.state_dict())
    thing.load_state_dict(state)
    own = state.get("pycoll", state)
    wrongs = [({**own, "version": 5}, "has version 5"), ([], "wanted a dict")]
    wrongs += [({**own, key: "x"}, "") for key in own]
    for wrong, cause in wrongs:
        with pytest.raises(pycoll.InvalidArgument, match=cause or "."):
            thing.load_state_dict({**state, "pycoll": wrong} if "pycoll" in state else wrong)
    assert repr(reloaded(thing.state_dict())) == repr(state)
    getattr(thing, "close", lambda: None)()


def test_residuals_match_under_prefixes() -> None:
    first = used("PSOptimizer")
    _, second = wrapped(pycoll.PSOptimizer, prefix="_orig_mod.module")
    with first, second:
        second.load_state_dict(first.state_dict())
        before, after = (each.state_dict()["pycoll"]["residuals"] for each in (first, second))
    assert before["weight"].any() and torch.equal(before["weight"], after["_orig_mod.module.weight"])


def test_clients_keep_their_residuals_or_say_so() -> None:
    def body(comm: pycoll.Communicator) -> bool:
        whole, resumed = federation(comm), federation(comm)
        whole.run(2)
        resumed.load_state_dict(reloaded(whole.state_dict()))
        whole.run(2)
        resumed.run(2)
        return np.array_equal(whole.parameters, resumed.parameters)

    def only_the_server(comm: pycoll.Communicator) -> None:
        resumed = federation(comm)
        if resumed.is_server:
            resumed.load_state_dict(used("Federation").state_dict())
        resumed.run(1)

    assert all(loopback.run(3, body))
    with pytest.warns(RuntimeWarning, match="rank 1 resumes in round 2 without its clients' error-feedback residuals"):
        loopback.run(2, only_the_server)


@pytest.mark.parametrize(
    ("samples", "options", "moved"),
    [
        ((0, 0, 0), {}, None),
        ((0, 0, 0), {"secure": federated.Secure()}, None),
        ((0, 0, 0), {"aggregate": federated.Median()}, 1),
        ((0, 0, 0), {"aggregate": federated.TrimmedMean(0.4)}, 1),
        ((0, 0, 0), {"privacy": federated.Central(1e6, 0)}, 1),
        ((0, 0, 5), {}, 2),
        ((0, 0, 5), {"secure": federated.Secure()}, 2),
    ],
)
def test_clients_without_samples(samples: tuple[int, ...], options: dict[str, Any], moved: int | None) -> None:
    if "secure" in options:
        pytest.importorskip("cryptography")
    together = federated.Federation(Clients(*samples), federated.Method(**options))
    (report,) = together.run(1)
    void = "all 3 clients that reported have 0 samples, and Mean weighs updates by samples"
    assert (report.void, report.reported) == (None if moved else void, [0, 1, 2])
    assert together.parameters[0] == pytest.approx(moved or 0, abs=1e-3)


def test_frozen_float8_weights_stay_with_the_clients() -> None:
    model = torch.nn.Linear(2, 1)
    model.base = torch.nn.Parameter(torch.ones(5).to(torch.float8_e4m3fn), requires_grad=False)
    clients = federated.TorchClients(model, torch.nn.functional.mse_loss, [(torch.ones(4, 2), torch.ones(4, 1))])
    together = federated.Federation(clients)
    assert together.run(1)[0].norm > 0 and together.parameters.size == 3 and model.base.dtype == torch.float8_e4m3fn


@pytest.mark.parametrize("kind", [gossip.GossipOptimizer, pycoll.PSOptimizer])
def test_one_rank_overflows_under_a_scaler(kind: Any) -> None:
    def body(comm: pycoll.Communicator) -> float:
        (model, optimizer), scaler = wrapped(kind, comm), torch.amp.GradScaler("cpu")
        for step in range(30):
            optimizer.zero_grad()
            loss = (model.weight - 1).square().sum()
            scaler.scale(loss * (1e38 if (comm.rank, step) == (1, 3) else 1)).backward()
            if step % 2:
                scaler.unscale_(optimizer)
            scaler.step(optimizer)
            scaler.update()
        optimizer.close()
        assert (model.weight - 1).abs().max() < 0.2
        return scaler.get_scale()

    assert loopback.run(2, body) == [32768 if kind is pycoll.PSOptimizer else 65536, 32768]
