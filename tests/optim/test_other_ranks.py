"""Resuming on other ranks or workers: what error feedback owes the model is taken over once, or a sentence says why."""

from functools import partial
from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch")

import pycoll  # noqa: E402
from pycoll import loopback  # noqa: E402
from pycoll.gossip import GossipOptimizer  # noqa: E402

pytestmark = pytest.mark.filterwarnings("error::RuntimeWarning")

KINDS = {
    "sync": pycoll.PSOptimizer,
    "async": partial(pycoll.PSOptimizer, mode="async"),
    "local": partial(pycoll.LocalSGD, sync_every=2),
    "streaming": partial(pycoll.DiLoCo, sync_every=2, delay=1, on_failure="continue"),
    "powersgd": partial(pycoll.DistributedOptimizer, codec=pycoll.PowerSGD()),
    "gossip": GossipOptimizer,
}


def make(kind: str, comm: Any, **options: Any) -> tuple[Any, Any]:
    model = torch.nn.Linear(64, 64, bias=False)
    options = options if kind == "powersgd" else {"codec": pycoll.TopK(0.05), **options}
    return model, KINDS[kind](torch.optim.SGD(model.parameters(), 0.1), model.named_parameters(), comm, **options)


def train(comm: Any, model: Any, optimizer: Any) -> None:
    for step in range(2):
        optimizer.zero_grad()
        x = torch.randn(8, 64, generator=torch.Generator().manual_seed(step + 2 * comm.rank))
        model(x).square().mean().backward()
        optimizer.step()


def owed(comm: Any, optimizer: Any) -> Any:
    """The gradient that has not reached the model. An asynchronous server applies each push whole."""
    if not isinstance(optimizer, pycoll.PSOptimizer):
        return comm.allreduce(torch.cat([each.reshape(-1) for each in optimizer.residuals()]), "avg")
    own = optimizer.state_dict()["pycoll"]["residuals"].get("weight", torch.zeros(64, 64))
    return comm.allreduce(own.reshape(-1), "avg" if optimizer.server.mode.averages else "sum")


def saved_by(ranks: int, kind: str, folder: Path) -> tuple[Any, list[Any], Any]:
    """Writes a snapshot, and returns the full state, each rank's, and what is owed."""

    def body(comm: Any) -> Any:
        model, optimizer = make(kind, comm)
        train(comm, model, optimizer)
        taken = pycoll.Snapshot(model, optimizer, directory=folder, comm=comm)
        taken.save(2)
        taken.close()
        found = optimizer.full_state_dict(), optimizer.state_dict(), None if kind == "gossip" else owed(comm, optimizer)
        optimizer.close()
        return found

    full, states, left = zip(*loopback.run(ranks, body, timeout=60), strict=True)
    return full[0], list(states), left[0]


def load(comm: Any, model: Any, optimizer: Any, source: Any) -> None:
    if not isinstance(source, Path):
        return optimizer.load_state_dict(source)
    taken = pycoll.Snapshot(model, optimizer, directory=source, comm=comm)
    try:
        assert taken.load() == 2
    finally:
        taken.close()


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("then", "now"),
    [("sync", "sync"), ("async", "async"), ("sync", "async"), ("streaming", "streaming"), ("powersgd", "powersgd")],
)
def test_what_is_owed_stays_the_same(tmp_path: Path, then: str, now: str) -> None:
    full, states, left = saved_by(3, then, tmp_path)
    sources = [full, tmp_path] if then == now else [states]
    if then == now == "sync":  # Layout 2 does not name the workers.
        keys = ("rank", "step", "residuals", "exact")
        sources.append([{**each, "pycoll": {key: each["pycoll"][key] for key in keys}} for each in states])

    def body(comm: Any) -> None:
        for source in sources:
            model, optimizer = make(now, comm)
            load(comm, model, optimizer, source)
            torch.testing.assert_close(owed(comm, optimizer), left, rtol=0, atol=1e-5 * left.abs().max())
            optimizer.close()

    assert left.any()
    for ranks in (2, 4):
        loopback.run(ranks, body, timeout=60)


def test_a_worker_that_becomes_a_server_hands_on_its_residuals(tmp_path: Path) -> None:
    full, _, left = saved_by(3, "sync", tmp_path)

    def body(comm: Any) -> None:
        workers = comm.split(0 if comm.rank else None)
        for source in (full, tmp_path):
            model, optimizer = make("sync", comm, servers=[0], workers=[1, 2])
            with optimizer:
                if not optimizer.is_worker:
                    optimizer.serve()
                    continue
                load(workers, model, optimizer, source)
                torch.testing.assert_close(owed(workers, optimizer), left, rtol=0, atol=1e-5 * left.abs().max())

    loopback.run(3, body, timeout=60)


@pytest.mark.parametrize("kind", ["sync", "local"])
def test_what_is_lost_is_named(tmp_path: Path, kind: str) -> None:
    full, states, _ = saved_by(2, kind, tmp_path)
    for options, source, words in (
        ({}, states[0], "without the residuals of rank 1"),
        ({"codec": None}, full, "drops"),
    ):
        _, optimizer = make(kind, None, **options)
        with pytest.warns(RuntimeWarning, match=words):
            optimizer.load_state_dict(source)
        optimizer.close()
    model = torch.nn.Linear(64, 64, bias=False)
    with pytest.warns(RuntimeWarning, match="drops the saved residuals, because SGD has no codec"):
        load(None, model, torch.optim.SGD(model.parameters()), tmp_path)


def test_gossip_refuses_and_changes_nothing(tmp_path: Path) -> None:
    full, _, _ = saved_by(2, "gossip", tmp_path)

    def body(comm: Any) -> None:
        model, optimizer = make("gossip", comm)
        before = model.weight.detach().clone()
        for source in (full, tmp_path):
            with pytest.raises(pycoll.InvalidArgument, match=rf"of 2 was given to rank \d of {comm.size}"):
                load(comm, model, optimizer, source)
        assert torch.equal(model.weight, before)
        optimizer.close()

    for ranks in (1, 3):
        loopback.run(ranks, body, timeout=60)


@pytest.mark.parametrize("kind", ["powersgd", "gossip", "sync"])
def test_the_same_ranks_resume_from_a_snapshot_to_the_bit(tmp_path: Path, kind: str) -> None:
    def body(comm: Any) -> None:
        whole, resumed = make(kind, comm), make(kind, comm)
        train(comm, *whole)
        taken = pycoll.Snapshot(*whole, directory=tmp_path, comm=comm)
        taken.save(2)
        taken.close()
        load(comm, *resumed, tmp_path)
        for model, optimizer in (whole, resumed):
            train(comm, model, optimizer)
            optimizer.close()
        assert torch.equal(whole[0].weight, resumed[0].weight)

    loopback.run(2, body, timeout=60)
