"""What pycoll.federated takes: partitions, arguments that are wrong, and what ranks must agree upon."""

import re

import numpy as np
import pytest
from workers.federated_ranks import Sines

import pycoll
from pycoll import federated, loopback
from pycoll.federated import partition


def run(method, rounds=1, clients=Sines):
    """Three ranks train."""
    loopback.run(3, lambda comm: federated.Federation(clients(), method, comm=comm).run(rounds), timeout=30)


def test_partitions():
    labels = np.random.default_rng(0).integers(0, 10, 1437)
    made = {
        "iid": partition.iid(1437, 100),
        "dirichlet 0.1": partition.dirichlet(labels, 100, 0.1, seed=3),
        "dirichlet 100": partition.dirichlet(labels, 100, 100.0),
        "by label": partition.by_label(labels, 100, each=2),
        "by quantity": partition.by_quantity(1437, 100, 0.3, least=2),
    }
    for name, clients in made.items():
        assert len(clients) == 100 and min(c.size for c in clients) >= 1, name
        np.testing.assert_array_equal(np.sort(np.concatenate(clients)), np.arange(1437), err_msg=name)
    kinds = {name: np.mean([np.unique(labels[c]).size for c in clients]) for name, clients in made.items()}
    assert kinds["dirichlet 0.1"] < 4 < 6 < kinds["dirichlet 100"]
    assert kinds["by label"] <= 2.3
    sizes = [c.size for c in made["by quantity"]]
    assert min(sizes) >= 2 and max(sizes) > 5 * np.median(sizes)
    assert {c.size for c in made["iid"]} == {14, 15}


class Halves(Sines):
    def samples(self, client):
        return 0.5


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: federated.Uniform(0), "count is 0"),
        (lambda: federated.Poisson(1.5), "probability is 1.5"),
        (lambda: federated.TrimmedMean(0.5), "trim is 0.5"),
        (lambda: federated.Method(deadline=0), "deadline is 0"),
        (lambda: federated.Uniform(2.5), "count is 2.5"),
        (lambda: federated.Krum(1.5), "faulty is 1.5"),
        (lambda: federated.FedAdam(tau=0), "FedAdam: tau is 0"),
        (lambda: federated.FedAdam(0.02, 0.9, 0.99), "betas is 0.9"),
        (lambda: federated.FedAvgM(0.5, {}), "momentum is {}"),
        (lambda: federated.Method(sample=20), "sample is 20, wanted a Sample"),
        (lambda: federated.Method(aggregate=federated.Median), "aggregate is <class .*, wanted an Aggregate"),
        (lambda: federated.Method(secure=True), r"secure is True, wanted a Secure, for example Secure\(\), or None"),
        (lambda: federated.Secure(range=float("inf")), "range inf"),
        (lambda: partition.dirichlet(np.eye(4), 2, 0.1), r"labels have shape \[4, 4\]"),
        (lambda: partition.dirichlet([1, 2], 2, float("inf")), "dirichlet: alpha is inf"),
        (lambda: partition.by_quantity(4, 2, 1e308), "by_quantity: alpha is 1e\\+308"),
        (lambda: run(federated.Method(), 1.5), "rounds is 1.5"),
        (lambda: run(federated.Method(), clients=Halves), r"client \d: the number of samples is 0.5"),
        (lambda: federated.Method(secure=federated.Secure(), aggregate=federated.Median()), "sums only"),
        (lambda: federated.Method(secure=federated.Secure(), codec=pycoll.Int8()), "no codec encodes"),
        (lambda: federated.Method(privacy=federated.Central(1, 1), aggregate=federated.Krum(1)), "use Local"),
        (
            lambda: federated.Method(privacy=federated.Central(1, 1), sample=federated.Uniform(20)),
            "needs Poisson",
        ),
        (lambda: federated.Krum(2)(np.ones((6, 3)), np.ones(6)), "6 clients reported, wanted at least 7"),
        (lambda: partition.dirichlet([1, 2], 3, 0.1), "2 samples for 3 clients"),
        (lambda: run(federated.Method(), clients=lambda: Sines(dtype=np.int64)), "wanted a flat array"),
    ],
)
def test_bad_arguments_are_named(make, message):
    with pytest.raises(pycoll.InvalidArgument, match=message):
        make()


def test_positional_arguments():
    momentum, adam = federated.FedAvgM(0.5, 0.8), federated.FedAdam(0.02, (0.8, 0.9), 1e-2)
    assert (momentum.lr, momentum.momentum, momentum.state) == (0.5, 0.8, {})
    assert (adam.lr, adam.betas, adam.tau, adam.state) == (0.02, (0.8, 0.9), 1e-2, {})


def test_models_of_a_type_that_cannot_travel():
    torch = pytest.importorskip("torch")
    float8 = torch.nn.Linear(2, 2).to(torch.float8_e4m3fn)
    for model, words in ((float8, "of torch.float8_e4m3fn"), (torch.nn.LazyLinear(2), "uninitialized")):
        with pytest.raises(pycoll.InvalidArgument, match=f"'weight' is {words}"):
            federated.TorchClients(model, None, [])


def test_ranks_agree_upon_parts_of_ones_own():
    class Plain(federated.Aggregate):
        def __call__(self, updates, weights):
            return updates.mean(axis=0, dtype=np.float64)

    class First(federated.Sample):
        def draw(self, random, clients):
            return [0]

        def rate(self, clients):
            return 1 / clients

    class Half(federated.FedAvg):
        def direction(self, update):
            return update / 2

    def train(comm):
        method = federated.Method(aggregate=Plain(), sample=First(), optimizer=Half())
        federation = federated.Federation(Sines(), method, comm=comm)
        federation.run(1)
        return federation.parameters

    for parameters in loopback.run(2, train, timeout=30):
        np.testing.assert_allclose(parameters, 0.05 * Sines().target(0))


def test_ranks_must_agree():
    def disagree(comm):
        method = federated.Method(sample=federated.Uniform(3 + comm.rank))
        with pytest.raises(pycoll.MismatchError, match="Uniform"):
            federated.Federation(Sines(), method, comm=comm)

    loopback.run(2, disagree, timeout=30)


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ({"server": 7}, "Federation: server is 7, wanted a whole number from 0 to 2 (on rank 1)"),
        ({"clients": []}, "Federation: the number of clients is 0, wanted a whole number of at least 1 (on rank 1)"),
    ],
)
def test_what_is_wrong_on_one_rank_is_raised_on_all(wrong, message):
    def train(comm):
        with pytest.raises(pycoll.InvalidArgument, match=f"^{re.escape(message)}$"):
            federated.Federation(**({"clients": Sines()} | (wrong if comm.rank == 1 else {})), comm=comm)
        comm.barrier()

    loopback.run(3, train, timeout=30)
