"""Every training system: load weights, train, end as the manual says, save on rank 0, and evaluate without pycoll.

The model has BatchNorm and an embedding, its features are not normalized, and the last worker is a straggler.
"""

import json
import subprocess
import sys
import time
import traceback
from functools import partial

import numpy as np
import pytest
from support.launch import run_group
from support.secure_jobs import well

torch = pytest.importorskip("torch")
pytest.importorskip("torch._dynamo")  # Optimizers import it, which each forked rank would do anew.
from support.federations import NAMES, Deployment, identities  # noqa: E402
from torch.nn.functional import cross_entropy  # noqa: E402
from workers import plain_model  # noqa: E402
from workers.plain_model import WORKERS, Net, accuracy, examples  # noqa: E402

import pycoll  # noqa: E402
from pycoll import federated  # noqa: E402
from pycoll.gossip import GossipOptimizer  # noqa: E402
from pycoll.parameter_server import bounded  # noqa: E402

STEPS, ORIGIN = 45, 7.0
OPTIMIZERS = {
    "distributed": pycoll.DistributedOptimizer,
    "distributed elias": partial(pycoll.DistributedOptimizer, codec="elias:2"),
    "distributed lowrank": partial(pycoll.DistributedOptimizer, codec="lowrank:0.5"),
    "error reset": partial(pycoll.DistributedOptimizer, error_reset=True),
    "sharded": pycoll.ShardedOptimizer,
    "sharded int8": partial(pycoll.ShardedOptimizer, codec="int8", weight_codec="int8"),
    "local": partial(pycoll.LocalSGD, sync_every=4, codec="int8"),
    "diloco": partial(pycoll.DiLoCo, sync_every=4, fragments=2, delay=1),
    "sparseloco": pycoll.SparseLoCo,
    "gossip": GossipOptimizer,
    "gossip int8": partial(GossipOptimizer, codec="int8", overlap=True),
}
MODES = {"sync": "sync", "bounded": bounded(2), "async": "async"}
PLACEMENTS = {
    "shared": {},
    "0 serves": {"servers": [0], "workers": [1, 2]},
    "0 and 1 serve": {"servers": [0, 1], "workers": [1, 2]},
    "1 serves": {"servers": [1], "workers": [0, 2]},
}
VARIANTS = {
    "optimizer": {},
    "codecs": {"codec": "int8", "pull_codec": "int4", "delay": 1},
    "continuing": {"on_failure": "continue"},
    "embedding loop": {},
}
SERVERS = {
    f"server, {mode}, {placement}, {variant}": {"mode": MODES[mode], **PLACEMENTS[placement], **VARIANTS[variant]}
    for mode in MODES
    for placement in PLACEMENTS
    for variant in VARIANTS
}
METHODS = {
    "federation": federated.Method(evaluate_every=4),
    "federation int8": federated.Method(codec="int8", downlink="int8", evaluate_every=4),
    "federation int4": federated.Method(codec="int4", downlink="int4", evaluate_every=4),
    "federation momentum": federated.Method(optimizer=federated.FedAvgM(1, 0.5), downlink="fp8", evaluate_every=4),
}
DEPLOYED = "deployed int8"
# CI runs a third of the servers, among which any two settings occur together.
INDICES = np.ndindex(len(MODES), len(PLACEMENTS), len(VARIANTS))
SLOW = {name for name, indices in zip(SERVERS, INDICES, strict=True) if sum(indices) % len(MODES)}


def trained_weights():
    """They stand for a checkpoint. The table is zero, so that it shows whose rows have been trained."""
    torch.manual_seed(0)
    net = Net()
    net.table.weight.data.zero_()
    net.origin.data.fill_(ORIGIN)
    return net.state_dict()


def loaded_on_rank_0(comm, **options):
    torch.manual_seed(1 + comm.rank)
    net = Net(**options)
    if comm.rank == 0:
        net.load_state_dict(trained_weights())
    return net


def loss_of(net, rank, step):
    if rank == WORKERS - 1:
        time.sleep(0.003)
    x, y = examples(32, 2 + 10 * step + rank, rank)
    return cross_entropy(net(x), y) - (step >= STEPS - 6) * net.marks[rank]


def train(net, optimizer, rank):
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS, eta_min=0.005)
    for step in range(STEPS):
        optimizer.zero_grad()
        loss_of(net, rank, step).backward()
        optimizer.step()
        schedule.step()


def with_optimizer(comm, name):
    net = loaded_on_rank_0(comm)
    optimizer = OPTIMIZERS[name](torch.optim.SGD(net.parameters(), 0.05), net.named_parameters(), comm)
    train(net, optimizer, comm.rank)
    if name.startswith("gossip"):
        optimizer.average()
    elif isinstance(optimizer, (pycoll.LocalSGD, pycoll.DiLoCo, pycoll.SparseLoCo)):
        optimizer.synchronize()
    reported = accuracy(net)
    optimizer.close()
    return net, reported


def with_server(comm, name):
    is_sparse, reported = name.endswith("embedding loop"), None
    net = loaded_on_rank_0(comm, is_sparse=is_sparse)
    kind = pycoll.ParameterServer if is_sparse else pycoll.PSOptimizer
    inner = torch.optim.SGD(net.parameters(), 0.03)
    with kind(inner, net.named_parameters(), comm, buffers=net.buffers(), **SERVERS[name]) as system:
        if not system.is_worker:
            system.serve()
        elif is_sparse:
            for step in range(STEPS):
                system.pull(rows={"table.weight": examples(32, 2 + 10 * step + comm.rank, comm.rank)[0][:, 0].long()})
                net.zero_grad()
                loss_of(net, comm.rank, step).backward()
                system.push({key: each.grad for key, each in net.named_parameters()})
        else:
            train(net, system, comm.rank)
        reported = accuracy(net)
    return net, reported


class Marking(federated.TorchClients):
    def train(self, client, parameters, round):
        trained = super().train(client, parameters, round)
        trained[client] += round == 7  # The marks come first.
        return trained


def clients_of(net):
    data, test = ([examples(200, first + worker, worker) for worker in range(WORKERS)] for first in (10, 20))
    return Marking(net, cross_entropy, data, test=test, lr=0.1, batch=32)


def federate(federation, clients, net):
    """The weights are loaded after the federation has been constructed."""
    net.load_state_dict(trained_weights())
    federation.parameters = clients.parameters()
    reports = federation.run(8, config=lambda round: {"lr": 0.1 * 0.8**round})
    clients.assign(federation.parameters)
    return reports[-1].metrics["accuracy"] if reports else None


def with_federation(comm, name):
    clients = clients_of(net := Net())
    reported = federate(federated.Federation(clients, METHODS[name], comm), clients, net)
    return net, comm.broadcast_object(reported)


def deploy(folder):
    def process(name):
        clients, keys = clients_of(net := Net()), folder / "keys" / name
        role = federated.Server(site.port, names, keys) if name == "server" else federated.Party(site.address, keys)
        reported = federate(federated.Federation(clients, METHODS["federation int8"], deployment=role), clients, net)
        if name == "server":
            torch.save(net.state_dict(), folder / f"{DEPLOYED}.pt")
            (folder / f"{DEPLOYED}.json").write_text(json.dumps(reported))

    names = NAMES[:WORKERS]
    (folder / "keys").mkdir()
    with Deployment(identities(folder / "keys"), folder) as site:
        for name in "server", *names:
            site.fork(name, partial(process, name))
        well([site.end(name) for name in ("server", *names)])


@pytest.fixture(scope="module")
def results(request, tmp_path_factory):
    """What each selected run last reported, and what a new process finds in its saved model."""
    folder = tmp_path_factory.mktemp("models")
    selected = {item.callspec.params["name"] for item in request.session.items if item.path == request.path}

    def body(comm):
        torch.set_num_threads(1)
        for rows, run in (OPTIMIZERS, with_optimizer), (SERVERS, with_server), (METHODS, with_federation):
            for name in filter(selected.__contains__, rows):
                try:
                    net, reported = run(comm, name)
                except Exception as error:
                    raise AssertionError(f"{name}: {traceback.format_exc()}") from error
                if comm.rank == 0:
                    torch.save(net.state_dict(), folder / f"{name}.pt")
                if comm.rank == WORKERS - 1:
                    (folder / f"{name}.json").write_text(json.dumps(reported))

    run_group(WORKERS, body, timeout=600, op_timeout=60)
    deploy(folder)
    saved = json.loads(subprocess.check_output([sys.executable, plain_model.__file__, folder], timeout=300))
    return {name: (json.loads((folder / f"{name}.json").read_text()), *saved[name]) for name in saved}


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.slow if name in SLOW else pytest.mark.extended)
        for name in (*OPTIMIZERS, *SERVERS, *METHODS, DEPLOYED)
    ],
)
def test_the_saved_model_is_the_trained_one(results, name):
    reported, found, marks, origin, rows = results[name]
    assert found > 0.9 and found == pytest.approx(reported, abs=0.04)
    assert origin == pytest.approx(ORIGIN, abs=0.01), "training did not start from the loaded weights"
    workers = SERVERS.get(name, {}).get("workers", range(WORKERS))
    assert all(marks[worker] > 0 and rows[worker] > 0 for worker in workers), "a worker's updates are missing"
    if name in SERVERS and name.endswith("embedding loop"):  # Without a schedule, each of six pushes has one size.
        each = 0.03 / (len(workers) if SERVERS[name]["mode"] == "sync" else 1)
        assert np.allclose(np.array(marks)[list(workers)], 6 * each)
