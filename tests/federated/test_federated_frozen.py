"""Programs that change, save or differ in frozen weights, or work on the flat array that has them.

The oracle is a federation whose base is frozen only after its construction, so that all weights travel and count.
"""

import copy
from functools import partial

import numpy as np
import pytest
from support.federations import Deployment, identities
from support.waiting import DEADLINE
from workers.federated_ranks import Alone

import pycoll
from pycoll import federated, loopback
from pycoll.federated import Method, TorchClients

torch = pytest.importorskip("torch")
from torch import nn  # noqa: E402
from torch.nn.functional import cross_entropy  # noqa: E402

X, Y = torch.arange(44.0).sin().view(11, 4), torch.arange(11) % 3
DATA = [(X, Y), (X + 1, Y), (-X, Y)]
BASE, HEAD = 200, 123  # elements
same = np.testing.assert_array_equal


def network(seed=0):
    model = nn.Sequential(nn.Linear(4, 40).requires_grad_(False), nn.Tanh(), nn.Linear(40, 3))
    values = np.random.default_rng(seed).normal(0, 0.3, BASE + HEAD).astype(np.float32)
    nn.utils.vector_to_parameters(torch.tensor(values), model.parameters())
    return model


def build(kind=TorchClients, method=None, seed=0, comm=None, data=DATA, **options):
    clients = kind(network(seed), cross_entropy, data)
    return clients, federated.Federation(clients, method, comm or Alone(), **options)


def oracle(kind=TorchClients, method=None, data=DATA):
    clients = kind(network().requires_grad_(), cross_entropy, data)
    federation = federated.Federation(clients, method, Alone())
    clients.model[0].requires_grad_(False)
    return federation


def after(federation, rounds=3, on_round=None):
    assert not any(report.void or report.missing for report in federation.run(rounds, on_round))
    return federation.parameters


def on_ranks(body, size=2):
    """The results by rank."""
    results = {}
    loopback.run(size, lambda comm: results.update({comm.rank: body(comm)}), timeout=DEADLINE)
    return results


def is_short(reports, clients=3):
    """Whether only the head has travelled."""
    return all(report.sent < 4 * BASE and report.received < clients * 4 * BASE for report in reports)


# ---- The program's side


@pytest.mark.parametrize("assigns", [False, True])
def test_local_fine_tuning_leaves_the_global_model_alone(assigns):
    clients, federation = build()
    result = after(federation, 2).copy()
    cross_entropy(clients.model.requires_grad_()(X), Y).backward()
    for each in clients.model.parameters():
        each.data -= each.grad
    clients.model[0].requires_grad_(False)
    same(federation.parameters, result)
    same(np.float32(federation.state_dict()["parameters"]), result)
    if assigns:
        clients.assign(federation.parameters)
    same(after(federation, 1), after(oracle()))


@pytest.mark.parametrize("frozen", [None, "local", "average"])
def test_a_base_that_is_loaded_late_counts_unless_all_is_averaged(frozen, caplog):
    clients, federation = build(frozen=frozen)
    clients.model[0].load_state_dict(network(1)[0].state_dict())
    same(after(federation)[:BASE], build(seed=frozen != "average")[1].parameters[:BASE])
    assert ("frozen='average'" in caplog.text) == (frozen is None)


def prune(federation, part, in_place=True):
    if not in_place:
        federation.parameters = federation.parameters.copy()
    federation.parameters[part] = 0


@pytest.mark.parametrize(("part", "frozen"), [(slice(-3, None), None), (slice(0, 7), "average")], ids=["head", "base"])
@pytest.mark.parametrize("in_place", [True, False])
def test_writes_to_the_parameters_reach_all_ranks(part, frozen, in_place):
    def pruned(federation):
        return after(federation, 3, lambda _: prune(federation, part, in_place))

    wanted = pruned(oracle())
    assert not wanted[part].any()
    for result in on_ranks(lambda comm: pruned(build(comm=comm, frozen=frozen)[1])).values():
        same(result, wanted)


def test_a_base_that_is_written_between_runs_is_saved_and_sent_once():
    def pruned(federation):
        federation.run(1)
        if federation.is_server:
            prune(federation, slice(0, 7))
            same(np.float32(federation.state_dict()["parameters"]), federation.parameters)
        return federation.run(2), federation.parameters

    results, (_, wanted) = on_ranks(lambda comm: pruned(build(comm=comm)[1])), pruned(oracle())
    same(results[1][1], wanted)
    assert is_short(results[0][0]) and not wanted[:7].any()


@pytest.mark.parametrize("in_place", [True, False])
def test_writes_to_a_local_base_are_refused(in_place):
    _, federation = build(frozen="local")
    with pytest.raises(pycoll.InvalidArgument, match=r"other frozen weights.*clients\.assign"):
        prune(federation, slice(0, 7), in_place), federation.run(1)


def test_a_local_base_may_be_loaded_after_a_look_at_the_parameters():
    clients, federation = build(frozen="local")
    same(federation.parameters, clients.parameters())
    clients.model[0].load_state_dict(network(1)[0].state_dict())
    same(after(federation)[:BASE], build(seed=1)[1].parameters[:BASE])


def test_on_round_may_load_a_base_into_the_only_model():
    clients, federation = build()
    base = network(1)[0].state_dict()
    result = after(federation, 2, lambda _: (federation.parameters, clients.model[0].load_state_dict(base)))
    same(result[:BASE], build(seed=1)[1].parameters[:BASE])


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (lambda clients, federation: prune(federation, slice(0, 7)), "changed frozen weights"),
        (lambda clients, federation: clients.model.requires_grad_(), "'0.bias' was unfrozen"),
        (lambda clients, federation: federation.load_state_dict(build(seed=1)[1].state_dict()), "loaded a state"),
        (lambda clients, federation: federation.load_state_dict(oracle().state_dict()), "loaded a state"),
    ],
    ids=["write", "unfreeze", "other base", "travelling base"],
)
def test_on_round_cannot_change_the_base(change, words):
    def body(comm):
        clients, federation = build(comm=comm)
        with pytest.raises(pycoll.Error, match=f"{words}.*frozen='average'"):
            federation.run(2, lambda _: change(clients, federation))

    on_ranks(body)


def test_each_round_has_its_own_array():
    (_, federation), history = build(), []
    federation.run(2, lambda _: history.append(federation.parameters))
    history[0][:] = 0
    same(after(federation, 1), after(oracle()))
    same(history[1], after(oracle(), 2))


def masked_rules(mask):
    class Rule(federated.Aggregate):
        def __call__(self, updates, weights):
            return (updates * mask).mean(0, dtype=np.float64)

    class Streaming(federated.Mean):
        def accumulator(self, parameters, round):
            inner = super().accumulator(parameters * mask, round)
            inner.add = lambda update, weight, add=inner.add: add(update * mask, weight)
            return inner

    class Optimizer(federated.FedAvgM):
        def step(self, parameters, update):
            return super().step(parameters, update * mask)

    return [Method(Rule()), Method(Streaming()), Method(optimizer=Optimizer())]


@pytest.mark.parametrize("which", range(3))
@pytest.mark.parametrize(("frozen", "length"), [(None, BASE + HEAD), ("local", HEAD)])
def test_custom_rules_get_the_frozen_weights_unless_they_are_local(which, frozen, length):
    mask = np.float32(np.arange(BASE + HEAD) % 2)
    method = masked_rules(mask[-length:])[which]
    _, first = build(method=method, frozen=frozen)
    first.run(1)
    _, second = build(method=method, frozen=frozen)
    second.load_state_dict(first.state_dict())
    same(after(second, 2), after(oracle(method=masked_rules(mask)[which])))


@pytest.mark.parametrize("which", range(3))
def test_a_rule_for_the_trained_weights_alone_raises_its_own_error(which):
    with pytest.raises(ValueError, match=f"^operands could not be broadcast.*{BASE + HEAD}"):
        build(method=masked_rules(np.ones(HEAD))[which])[1].run(1)


def test_a_rule_that_returns_the_trained_weights_alone_is_told_the_way_out():
    class Head(federated.Aggregate):
        def __call__(self, updates, weights):
            return updates.mean(0)[BASE:]

    with pytest.raises(pycoll.InvalidArgument, match=f"{BASE + HEAD}.*frozen='local'"):
        build(method=Method(Head()))[1].run(1)


class Decay(federated.FedAvg):
    def step(self, parameters, update):
        return 0.9 * parameters + update


def test_only_averaging_lets_the_server_change_frozen_weights(caplog):
    method = Method(optimizer=Decay())
    same(after(build(method=method, frozen="average")[1]), after(oracle(method=method)))
    assert not caplog.text
    same(after(build(method=method)[1])[:BASE], oracle().parameters[:BASE])
    assert "Decay changes frozen weights, which is undone; Federation(frozen='average')" in caplog.text


# ---- Clients that change frozen weights


class Late(TorchClients):
    """Only client 1 trains the base, and from round 1 on."""

    def train(self, client, parameters, round):
        self.model[0].requires_grad_(client == 1 and round > 0)
        trained = super().train(client, parameters, round)
        self.model[0].requires_grad_(False)
        return trained


class Teacher(TorchClients):
    def train(self, client, parameters, round):
        super().train(client, parameters, round)
        for each in self.model[0].parameters():
            each.data.mul_(0.9)
        return self.parameters()


class Flat(TorchClients):
    def train(self, client, parameters, round):
        trained = super().train(client, parameters, round)
        trained[:5] += client
        return trained


def in_forward(model, loss, data):
    def shrink(layer, _):
        layer.bias.data.mul_(0.99)

    model[0].register_forward_pre_hook(shrink)
    return TorchClients(model, loss, data)


@pytest.mark.parametrize("kind", [Late, Teacher, Flat, in_forward])
def test_changes_of_frozen_weights_are_averaged_or_refused(kind):
    wanted = after(oracle(kind))
    assert (wanted != oracle().parameters)[:BASE].any()
    for result in on_ranks(lambda comm: after(build(kind, comm=comm, frozen="average")[1]), 3).values():
        same(result, wanted)
    clients, federation = build(kind)
    with pytest.raises(pycoll.InvalidArgument, match=r"has changed frozen '0\..*frozen='average'"):
        federation.run(3)
    same(clients.parameters()[:BASE], oracle().parameters[:BASE])


class OnlyHead(Teacher):
    def train(self, client, parameters, round):
        return super().train(client, parameters, round)[BASE:]


class OldBase(Teacher):
    def train(self, client, parameters, round):
        return np.append(parameters[:BASE], super().train(client, parameters, round)[BASE:])


@pytest.mark.parametrize("frozen", ["shared", "local"])
@pytest.mark.parametrize("kind", [Late, OnlyHead, OldBase, in_forward])
def test_a_change_of_the_model_is_refused_whatever_train_returns(kind, frozen):
    with pytest.raises(pycoll.InvalidArgument, match=r"has changed frozen '0\..*frozen='average'"):
        build(kind, frozen=frozen)[1].run(2)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_forward_pass_may_not_change_a_local_base(dtype):
    table = nn.Embedding.from_pretrained(torch.ones(3, 3), max_norm=1)
    clients = TorchClients(nn.Sequential(table, nn.Linear(3, 3)).to(dtype), cross_entropy, [(Y, Y)])
    with pytest.raises(pycoll.InvalidArgument, match=r"client 0 has changed frozen '0\.weight'"):
        federated.Federation(clients, comm=Alone(), frozen="local").run(1)


def test_a_base_outside_the_flat_array_cannot_be_shared():
    with pytest.raises(pycoll.InvalidArgument, match="frozen is 'shared', wanted 'local'"):
        federated.Federation(TorchClients(network().bfloat16(), cross_entropy, DATA), comm=Alone(), frozen="shared")


def test_noise_on_the_whole_array_is_dropped_aloud(caplog):
    class Noisy(TorchClients):
        def train(self, client, parameters, round):
            return super().train(client, parameters, round) + 0.01

    same(after(build(Noisy)[1])[:BASE], oracle().parameters[:BASE])
    assert "updates are dropped" in caplog.text


@pytest.mark.parametrize("privacy", [federated.Local(1, 0.1), federated.Central(1, 0.1)])
def test_with_privacy_a_change_is_dropped_aloud(privacy, caplog):
    def body(comm):
        _, federation = build(Late, Method(privacy=privacy), comm=comm)
        return federation.run(3), federation.parameters

    reports, parameters = on_ranks(body)[0]
    same(parameters[:BASE], oracle().parameters[:BASE])
    assert is_short(reports) and caplog.text.count("updates are dropped; Federation(frozen='average')") == 1


def test_ranks_may_freeze_different_weights():
    def body(comm):
        clients = TorchClients(network().requires_grad_() if comm.rank else network(), cross_entropy, DATA)
        return after(federated.Federation(clients, comm=comm))

    unfrozen = TorchClients(network().requires_grad_(), cross_entropy, DATA)
    same(on_ranks(body)[0], after(federated.Federation(unfrozen, comm=Alone())))


# ---- States


@pytest.mark.parametrize("kind", [TorchClients, Teacher])
def test_a_checkpoint_brings_its_base_to_all_ranks(kind, tmp_path):
    method = Method(optimizer=federated.FedAdam())
    _, first = build(kind, method, frozen="average" if kind is Teacher else None)
    first.run(2)
    first.save(tmp_path / "state")
    assert {len(each) for each in first.state_dict()["optimizer"].values()} == {BASE + HEAD}

    def body(comm):
        _, federation = build(kind, method, 1 + comm.rank, comm)
        if federation.is_server:
            federation.load(tmp_path / "state")
            same(federation.parameters, first.parameters)
        return federation.run(2), federation.parameters

    results = on_ranks(body)
    same(results[1][1], after(oracle(kind, method), 4))
    assert is_short(results[0][0]) == (kind is TorchClients)


def test_on_round_may_load_a_state_with_the_same_base():
    def body(comm):
        _, federation = build(comm=comm)
        states = [federation.state_dict()]
        return after(federation, 3, lambda _: states and federation.load_state_dict(states.pop()))

    same(on_ranks(body)[1], after(oracle(), 2))


def test_a_base_that_travels_in_a_state_may_be_unfrozen():
    def resumed(clients, federation):
        if federation.is_server:
            federation.load_state_dict(oracle().state_dict())
        clients.model.requires_grad_()
        return after(federation)

    same(on_ranks(lambda comm: resumed(*build(comm=comm)))[1], resumed(*build(frozen="average")))


@pytest.mark.parametrize(("options", "frozen"), [({}, "local"), ({"optimizer": torch.optim.SGD}, None)])
def test_a_local_base_is_not_saved(options, frozen):
    _, federation = build(partial(TorchClients, **options), frozen=frozen)
    assert len(federation.state_dict()["parameters"]) == HEAD
    federation.parameters[-3:] = 0
    assert not federation.parameters[-3:].any()


def test_a_state_may_be_given_only_trained_weights():
    _, federation = build()
    federation.load_state_dict(federation.state_dict() | {"parameters": np.zeros(HEAD)})
    same(federation.parameters, np.append(oracle().parameters[:BASE], np.zeros(HEAD)))


@pytest.mark.parametrize("change", [{"version": 3}, {"constant": ["9.bias"]}, {"constant": 1}, {"averaged": "yes"}])
def test_a_damaged_state_changes_nothing(change):
    state = copy.deepcopy(build(seed=1)[1].state_dict())
    state["model"] |= change
    clients, federation = build()
    with pytest.raises(pycoll.InvalidArgument):
        federation.load_state_dict(state)
    same(clients.parameters(), oracle().parameters)


@pytest.mark.parametrize("name", ["frozen.npz", "server"])
def test_the_stored_samples_bring_their_base(name):
    from released import HERE, frozen

    (_, resumed), (_, uninterrupted) = frozen.build(Alone(), scale=3), frozen.build(Alone())
    assert resumed.load(HERE / "federation-model-2" / name) == 2
    np.testing.assert_allclose(after(resumed, 1), after(uninterrupted), 0, 1e-6)


# ---- Deployments


@pytest.fixture(scope="module")
def keys(tmp_path_factory):
    return identities(tmp_path_factory.mktemp("keys"))


def served(keys, folder, clients, at_parties, method=None, rounds=3, frozen=None, start=None, **options):
    """The reports and the result, which both parties must have too. start: a state that the server loads."""
    options |= {"least": 2, "timeout": DEADLINE}
    with Deployment(keys, folder, method, rounds, at_parties) as deployment:
        deployment.join("a", "b")
        server = federated.Server(deployment.port, ["a", "b"], keys / "server", host="127.0.0.1", **options)
        federation = federated.Federation(clients, method, deployment=server, frozen=frozen)
        if start:
            federation.load_state_dict(start)
        reports = federation.run(rounds)
        deployment.end("a"), deployment.end("b")
    for name in "ab":
        same(np.load(folder / f"{name}.npy"), federation.parameters)
    return reports, federation.parameters


def test_parties_and_a_restarted_server_get_the_base_once(keys, tmp_path):
    def clients(seed):
        return TorchClients(network(seed), cross_entropy, DATA[:2])

    method, options = Method(optimizer=federated.FedAvgM()), {"state": tmp_path / "state", "encrypt": bytes(32)}
    served(keys, tmp_path, clients(0), partial(clients, 1), method, 1, **options)
    reports, parameters = served(keys, tmp_path, clients(2), partial(clients, 3), method, 3, **options)
    same(parameters, after(oracle(method=method, data=DATA[:2])))
    assert len(reports) == 2 and reports[-1].sent < 2 * 4 * BASE


@pytest.mark.parametrize("method", [Method(codec="bf16"), Method(secure=federated.Secure())], ids=["codec", "secure"])
def test_parties_follow_a_server_that_averages(keys, tmp_path, method):
    def clients(seed):
        return Late(network(seed), cross_entropy, DATA[:2])

    _, parameters = served(keys, tmp_path, clients(0), partial(clients, 1), method, frozen="average")
    np.testing.assert_allclose(parameters, after(oracle(Late, method, DATA[:2])), 0, 1e-5)


def test_parties_follow_a_state_that_was_averaged(keys, tmp_path):
    def clients():
        return Teacher(network(), cross_entropy, DATA[:2])

    _, first = build(Teacher, data=DATA[:2], frozen="average")
    first.run(1)
    _, parameters = served(keys, tmp_path, clients(), clients, rounds=2, start=first.state_dict())
    same(parameters, after(first, 2))


@pytest.mark.parametrize("travels", [False, True])
def test_a_party_that_changes_the_base_is_told_the_way_out(keys, tmp_path, travels):
    def serve():
        server = federated.Server(site.port, ["a"], keys / "server", host="127.0.0.1", timeout=DEADLINE)
        federation = federated.Federation(TorchClients(network(), cross_entropy, []), deployment=server)
        if travels:
            federation.load_state_dict(oracle().state_dict())
        federation.run(1)

    with Deployment(keys, tmp_path) as site:
        site.fork("server", serve)
        party = federated.Party(site.address, keys / "a", timeout=DEADLINE)
        with pytest.raises(pycoll.InvalidArgument, match="frozen='average'"):
            federated.Federation(Teacher(network(), cross_entropy, DATA[:1]), deployment=party).run(1)


def test_parties_may_freeze_what_their_server_does_not(keys, tmp_path):
    server = TorchClients(network().requires_grad_(), cross_entropy, DATA[:2])
    _, parameters = served(keys, tmp_path, server, partial(TorchClients, network(1), cross_entropy, DATA[:2]))
    same(parameters, after(oracle(data=DATA[:2])))
