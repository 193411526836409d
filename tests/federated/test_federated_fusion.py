"""Fusion, balancing, evaluation and the downlink, each beside a plain program of it."""

import copy
import pickle
import tracemalloc

import numpy as np
import pytest
import torch
from support.federations import Waves, simulated
from torch.nn.functional import cross_entropy, mse_loss
from torch.nn.utils import parameters_to_vector
from workers.federated_ranks import Alone, Sines

import pycoll
from pycoll import federated, loopback
from pycoll.federated import Method
from pycoll.federated.bounds import finite_step
from pycoll.federated.schema import Schema

WEIGHTS = np.arange(1.0, 6)[:, None]
TARGETS = np.array([Waves().target(client) for client in range(5)])


def linear(inputs=2, classes=3):
    torch.manual_seed(0)
    return torch.nn.Linear(inputs, classes).double()


def samples(*counts):
    """Of three classes around the corners of a triangle."""
    y = torch.arange(3).repeat_interleave(torch.tensor(counts))
    return torch.tensor([[0, 1.0], [1, -1], [-1, -1]]).double()[y] + torch.randn(len(y), 2), y


def test_fisher_weighs_each_parameter():
    weights = WEIGHTS * (TARGETS**2 + 0.01)
    got = simulated(Method(federated.Fisher(damping=0.01)), 1)[1]
    np.testing.assert_allclose(got, (weights * 0.1 * TARGETS).sum(0) / weights.sum(0), atol=1e-7)


def test_fisher_information_of_softmax_regression():
    """With probabilities p it is p (1 - p) x^2, whatever the labels are."""
    model, x = linear(), torch.tensor([[1.0, -2.0]]).double()
    clients = federated.TorchClients(model, cross_entropy, [(x.expand(1500, 2), torch.zeros(1500, dtype=int))])
    p = model(x).softmax(1)[0].detach().numpy()
    wanted = np.concatenate([np.outer(p * (1 - p), [1, 4]).ravel(), p * (1 - p)])
    np.testing.assert_allclose(clients.fisher(0, clients.parameters(), 0, 1500), wanted, rtol=0.15)


def test_distillation_brings_the_mean_nearer_to_the_ensemble():
    torch.manual_seed(0)
    models = [torch.nn.Sequential(torch.nn.Linear(2, 16), torch.nn.Tanh(), torch.nn.Linear(16, 3)) for _ in range(3)]
    vectors, inputs = [parameters_to_vector(each.parameters()).detach().numpy() for each in models], torch.randn(200, 2)
    ensemble = ((models[1](inputs) + models[2](inputs)) / 2).softmax(1)
    accumulator = federated.Distill(models[0], inputs, steps=100, lr=0.01).accumulator(vectors[0], 0)
    accumulator.add(vectors[1] - vectors[0], 1)
    accumulator.add(vectors[2] - vectors[0], 3)

    def distance(parameters):
        student = federated.TorchClients(copy.deepcopy(models[0]), None, [])
        student.assign(parameters.astype(np.float32))
        return (student.model(inputs).softmax(1) - ensemble).abs().mean().item()

    assert distance(vectors[0] + accumulator.result()) < 0.1 * distance((vectors[1] + 3 * vectors[2]) / 4)
    assert np.array_equal(parameters_to_vector(models[0].parameters()).detach(), vectors[0])


def test_logit_adjustment_is_a_step_on_shifted_logits():
    model, (x, y) = linear(), samples(7, 1, 0)
    loss = cross_entropy(model(x) + torch.tensor([8, 2, 1]).double().log(), y)
    step = parameters_to_vector(torch.autograd.grad(loss, list(model.parameters()))).numpy()
    clients = federated.TorchClients(model, cross_entropy, [(x, y)], balance="logits")
    start = clients.parameters()
    np.testing.assert_allclose(clients.train(0, start, 0), start - 0.1 * step)


def test_balanced_sampling_and_what_augment_gives_is_trained_on():
    seen = []

    def augment(x, y):
        seen.extend(y.tolist())
        return torch.zeros_like(x), y

    clients = federated.TorchClients(
        linear(), cross_entropy, [samples(950, 0, 50)], balance="sampling", augment=augment
    )
    start = clients.parameters()
    assert np.array_equal(clients.train(0, start, 0) == start, [True] * 6 + [False] * 3)
    assert len(seen) == 1000 and 430 < seen.count(2) < 570 and 1 not in seen


def test_training_has_random_numbers_of_its_own():
    model = torch.nn.Sequential(torch.nn.Dropout(), linear())
    clients = federated.TorchClients(model, cross_entropy, [samples(3, 3, 3)])
    start, before = clients.parameters(), torch.get_rng_state()
    first = clients.train(0, start, 0)
    assert torch.equal(torch.get_rng_state(), before)
    torch.manual_seed(1)
    assert np.array_equal(clients.train(0, start, 0), first)


@pytest.mark.parametrize("secure", [None, federated.Secure()], ids=["plain", "secure"])
def test_evaluation_and_label_counts(secure):
    model = linear()
    data, test = [samples(9, 1, 0), samples(0, 4, 4), samples(1, 1, 1)], [samples(200, 99, 1), samples(0, 0, 7)]
    test.append(samples(0, 0, 0))

    def train(comm):
        clients = federated.TorchClients(copy.deepcopy(model), cross_entropy, data, test=test)
        federation = federated.Federation(clients, Method(secure=secure, evaluate_every=2, count_labels=4), comm)
        return federation.run(2), federation.parameters

    (first, second), parameters = loopback.run(3, train, timeout=60)[0]
    assert (first.labels, first.metrics, second.labels) == ([10, 6, 5, 0], {}, None)
    federated.TorchClients(model, None, []).assign(parameters)
    x, y = map(torch.cat, zip(*test, strict=True))
    wanted = {"loss": cross_entropy(model(x), y).item(), "accuracy": (model(x).argmax(1) == y).double().mean().item()}
    assert second.metrics == pytest.approx(wanted, abs=1e-6)
    assert list(second.client_metrics) == ([] if secure else [0, 1])


def test_the_server_keeps_exact_parameters_behind_a_downlink():
    wanted = np.zeros(3000)
    for _ in range(3):
        rounded = pycoll.codec.decode(pycoll.codec.encode(wanted.astype(np.float32), "int4"))
        wanted = wanted + (WEIGHTS * 0.1 * (TARGETS - rounded)).sum(0) / WEIGHTS.sum()
    np.testing.assert_allclose(simulated(Method(downlink="int4"), 3)[1], wanted, atol=1e-6)


def test_a_subclass_of_mean_keeps_its_rule():
    class Doubled(federated.Mean):
        def __call__(self, updates, weights):
            return 2 * super().__call__(updates, weights)

    np.testing.assert_array_equal(simulated(Method(Doubled()), 1)[1], 2 * simulated(Method(), 1)[1])


def test_the_server_may_change_its_rule_between_runs():
    federation = federated.Federation(Waves(), Method(), Alone())
    federation.method = Method(federated.Median())
    federation.run(1)
    np.testing.assert_array_equal(federation.parameters, simulated(Method(federated.Median()), 1)[1])


def test_a_report_of_an_earlier_release_has_all_fields():
    old = federated.Report(3, [0, 1])
    for name in ("missing", "evaluated", "metrics", "client_metrics", "labels"):
        delattr(old, name)
    assert pickle.loads(pickle.dumps(old)) == federated.Report(3, [0, 1])


def regression(**options):
    data = [(torch.ones(2, 2).double(), torch.ones(2, 3).double())]
    return federated.TorchClients(linear(), mse_loss, data, test=data, **options)


@pytest.mark.parametrize(
    ("make", "sentence"),
    [
        (lambda: Method(downlink="topk:0.1"), "downlink is TopK"),
        (lambda: Method(federated.Fisher(), privacy=federated.Local(1, 1)), "no noise to Fisher information"),
        (lambda: Method(count_labels=3, privacy=federated.Local(1, 1)), "no noise to label counts"),
        (lambda: Method(federated.Fisher(), secure=federated.Secure()), "sums only"),
        (lambda: federated.Fisher(damping=0), "damping is 0"),
        (lambda: federated.Federation(Sines(), Method(evaluate_every=1), Alone()), "Sines has no 'evaluate'"),
        (lambda: regression(balance="even"), "balance is 'even', wanted logits or sampling"),
        (lambda: simulated(Method(), 1, lambda: regression(balance="logits")), "wanted a non-negative class index"),
        (lambda: simulated(Method(evaluate_every=1), 1, regression), "wanted class numbers for the accuracy"),
        (lambda: simulated(Method(federated.Distill(linear(), None)), 1), "the server's inputs are a NoneType"),
        (lambda: simulated(Method(federated.Distill(linear(), torch.ones(1, 2))), 1), r"float64\[9\], wanted the"),
    ],
)
def test_bad_arguments_are_named(make, sentence):
    with pytest.raises(pycoll.InvalidArgument, match=sentence):
        make()


@pytest.mark.parametrize("optimizer", [federated.FedAvg, federated.FedAvgM, federated.FedAdam])
def test_a_step_in_place_has_the_same_bits_and_spares_a_custom_rules_result(optimizer):
    results = []

    class Keeping(federated.Mean):
        def __call__(self, updates, weights):
            mean = super().__call__(updates, weights)
            results.append((mean, mean.copy()))
            return mean

    _, wanted = simulated(Method(aggregate=Keeping(), optimizer=optimizer(0.3)), 3)
    assert simulated(Method(optimizer=optimizer(0.3)), 3)[1].tobytes() == wanted.tobytes()
    assert [np.array_equal(*pair) for pair in results] == [True] * 3


def test_a_step_in_place_allocates_only_the_rounded_model():
    exact, update = np.ones((2, 1 << 20))
    schema = Schema.of(Waves(), Method(), exact.astype(np.float32))
    tracemalloc.start()
    try:
        _, rounded = finite_step(federated.FedAvg(), exact, update, schema, scratch=update)
        assert tracemalloc.get_traced_memory()[1] < 2 * rounded.nbytes
    finally:
        tracemalloc.stop()
