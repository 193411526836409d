"""TorchClients with ordinary models and data: frozen weights, buffers, 16-bit types and the forms of batches."""

import copy
import pickle
import random
from collections import UserDict
from functools import partial

import numpy as np
import pytest
from support.federations import Deployment, identities
from workers.federated_ranks import Alone

import pycoll
from pycoll import federated, loopback
from pycoll.federated import Method, TorchClients

torch = pytest.importorskip("torch")
from torch import nn  # noqa: E402
from torch.nn.functional import cross_entropy  # noqa: E402
from torch.utils.data import DataLoader, TensorDataset  # noqa: E402

X, Y = torch.arange(44.0).sin().view(11, 4), torch.arange(11) % 3
DATA = [(X, Y), (X + 5, Y)]


def with_base(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(4, 5).requires_grad_(False), nn.Linear(5, 3))


def with_norm():
    torch.manual_seed(0)
    return nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 3))


def trained(model, method=None, rounds=1, data=DATA, loss=cross_entropy, **options):
    clients = TorchClients(model, loss, data, **options)
    federation = federated.Federation(clients, method, Alone())
    assert not any(report.void for report in federation.run(rounds))
    clients.assign(federation.parameters)
    return federation


def assert_same(first, second):
    torch.testing.assert_close(first.state_dict(), second.state_dict(), rtol=0, atol=0)


# ---- Parameters


@pytest.mark.parametrize("method", [Method(privacy=federated.Local(1, 1)), Method(codec="sign", downlink="int8")])
def test_a_frozen_base_keeps_its_bits(method):
    model = nn.Sequential(with_norm().requires_grad_(False), nn.Linear(3, 3))
    assert trained(model, method).parameters.size == 12
    assert_same(model[0], with_norm())


def test_the_model_stays_ordinary():
    model = nn.Sequential(nn.Conv2d(2, 2, 2), nn.Flatten(), nn.Linear(2, 2), nn.Linear(2, 2)).eval()
    model.to(memory_format=torch.channels_last)
    model[3].weight, model.phase = model[2].weight, nn.Parameter(torch.ones(1, dtype=torch.complex128))
    before = [(each.data_ptr(), each.stride(), each.dtype, None) for each in model.parameters()]
    parameters = trained(model, data=[(X[:10].view(5, 2, 2, 2), Y[:5] % 2)]).parameters
    assert (parameters.dtype, parameters.size) == (np.float64, 2 + 18 + 6 + 2)
    assert [(each.data_ptr(), each.stride(), each.dtype, each.grad) for each in model.parameters()] == before
    assert model[3].weight is model[2].weight and not model.training
    assert_same(pickle.loads(pickle.dumps(model)), model)


@pytest.mark.parametrize(
    ("dtype", "slope"), [(torch.bfloat16, 1.0), (torch.float16, 2.0**-28), (torch.float16, 2.0**12)]
)
def test_steps_below_the_resolution_of_16_bits_add_up(dtype, slope):
    model = nn.Linear(1, 1, bias=False, dtype=dtype)
    nn.init.ones_(model.weight)
    data, lr = [(torch.ones(2, 1, dtype=dtype), Y[:2])], 2.0**-14 / slope
    federation = trained(model, None, 32, data, lambda out, _: out.float().mean() * slope, lr=lr, batch=1)
    assert federation.parameters[0] == model.weight.item() == 1 - 2.0**-8 and model.weight.dtype == dtype


def test_an_optimizer_of_torch():
    own = trained(with_base(), momentum=0.5, batch=3)
    given = trained(with_base(), optimizer=partial(torch.optim.SGD, momentum=0.5), batch=3)
    np.testing.assert_array_equal(own.parameters, given.parameters)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_fusion_of_16_bit_models_with_statistics(dtype):
    for rule in (federated.Fisher(2), federated.Distill(with_norm().to(dtype), X.to(dtype), steps=2)):
        trained(model := with_norm().to(dtype), Method(rule), data=[((X + 5).to(dtype), Y)])
        assert model[0].running_mean.min() > 0.3


# ---- Buffers


@pytest.mark.parametrize("method", [Method(optimizer=federated.FedAdam()), Method(secure=federated.Secure())])
def test_statistics_are_averaged(method):
    trained(model := with_norm(), method)
    torch.testing.assert_close(model[0].running_mean, 0.1 * (X.mean(0) + 2.5))
    torch.testing.assert_close(model[0].running_var, 0.9 + 0.1 * X.var(0))


def test_statistics_never_bypass_privacy():
    with pytest.raises(pycoll.InvalidArgument, match=r"'0\.running_mean'.*buffers=\{'\*\.running_\*': 'local'"):
        trained(with_norm(), Method(privacy=federated.Central(0.01, 0)))
    trained(model := with_norm(), Method(privacy=federated.Central(0.01, 0)), buffers={"*.running_*": "local"})
    torch.testing.assert_close(list(model.buffers()), list(with_norm().buffers()))
    trained(model, Method(privacy=federated.Central(0.01, 0)), buffers={"*": "average"})
    assert 0 < model[0].running_mean.norm() <= 0.01
    trained(model, Method(privacy=federated.Central(1, 20, seed=0)), 3, buffers={"*": "average"})
    assert model[0].running_var.min() > 0


class Direct(TorchClients):
    """Its train() does without that of TorchClients."""

    def train(self, client, parameters, round):
        self.assign(parameters)
        self.model.train()(self.data[client][0])
        return self.parameters()


def centred(*, persistent=True):
    def centre(module, inputs):
        if module.training:
            module.mean.lerp_(inputs[0].mean(0), 0.5)
        return inputs[0] - module.mean

    model = with_base()
    model.register_buffer("mean", torch.zeros(4), persistent)
    model.register_forward_pre_hook(centre)
    return model


@pytest.mark.parametrize("kind", [TorchClients, Direct])
@pytest.mark.parametrize("persistent", [True, False])
def test_a_buffer_that_changes_is_averaged_or_refused(kind, persistent):
    clients = kind(model := centred(persistent=persistent), cross_entropy, DATA, batch=11)
    with pytest.raises(pycoll.InvalidArgument, match=r"'mean' changes.*buffers=\{'mean': 'local'\}.*'average'"):
        federated.Federation(clients, comm=Alone()).run(1)
    assert not model.mean.any()
    clients.buffers = {"mean": "average"}
    (federation := federated.Federation(clients, comm=Alone())).run(1)
    clients.assign(federation.parameters)
    torch.testing.assert_close(model.mean, 0.5 * (X.mean(0) + 2.5))


@pytest.mark.parametrize(
    ("start", "persistent", "words"),
    [(None, True, "'seen' is new"), (torch.tensor(0), False, "'seen' changes")],
    ids=["late", "a counter that is not saved"],
)
def test_no_buffer_escapes_the_choice(start, persistent, words):
    model = with_base()
    model.register_buffer("seen", start, persistent)
    model.register_forward_pre_hook(lambda module, inputs: setattr(module, "seen", torch.tensor(len(inputs[0]))))
    with pytest.raises(pycoll.InvalidArgument, match=words):
        trained(model)


def test_a_cache_may_grow():
    model = with_base()
    model.register_buffer("cache", torch.ones(1), persistent=False)
    model.register_forward_pre_hook(lambda module, inputs: setattr(module, "cache", torch.ones(len(inputs[0]))))
    clients = TorchClients(model, cross_entropy, DATA, test=DATA, batch=11)
    assert federated.Federation(clients, Method(evaluate_every=1), Alone()).run(2)[-1].metrics


def test_evaluations_with_local_buffers_are_not_reported_as_the_models(caplog):
    clients = TorchClients(centred(), cross_entropy, DATA, test=DATA, buffers={"mean": "local"})
    (report,) = federated.Federation(clients, Method(evaluate_every=1), Alone()).run(1)
    assert not report.metrics and list(report.client_metrics) == [0, 1] and "its own 'mean'" in caplog.text


@pytest.mark.parametrize("kind", [TorchClients, Direct])
def test_local_buffers_stay_with_their_client(kind):
    def count(module, inputs):
        module.seen = module.seen + len(inputs[0])
        history.append(module.seen.item())

    model, history = with_base(), []
    model.register_buffer("seen", torch.tensor(0))
    model.register_forward_pre_hook(count)
    clients = kind(model, cross_entropy, [(X[:2], Y[:2]), (X[:3], Y[:3])], buffers={"seen": "local"})
    federated.Federation(clients, comm=Alone()).run(2)
    assert history == [2, 3, 4, 6] and model.seen == 0


# ---- Batches


class Masked(nn.Linear):
    def __init__(self):
        torch.manual_seed(0)
        super().__init__(4, 3)

    def forward(self, x, mask, labels=None):
        logits = super().forward(x * mask)
        return {"logits": logits, "loss": None if labels is None else cross_entropy(logits, labels)}


MASK = (X > 0).long()
COLUMNS = {"x": X, "mask": MASK, "labels": Y}
FORMS = {
    "dict": COLUMNS,
    "lists": UserDict({name: each.tolist() for name, each in COLUMNS.items()}, text=["unused"] * 11),
    "dict and targets": (UserDict(x=X, mask=MASK), Y),
    "tuple and targets": ((X, MASK), Y),
    "dataset": TensorDataset(X, MASK, Y),
    "loader": DataLoader(TensorDataset(X, MASK, Y), 11, shuffle=True),
    "loader of dicts": DataLoader([{"x": X[i], "mask": MASK[i], "label": Y[i]} for i in range(11)], 11),
    "metadata": COLUMNS | {"words": [["a"] * i for i in range(11)], "spans": [{"starts": [1]}] * 11},
    "arrays": ({"x": X.numpy(), "mask": MASK.numpy()}, Y.numpy()),
    "list of samples": list(zip(X, MASK, Y, strict=True)),
    "list of encodings": [({"x": X[i].tolist(), "mask": MASK[i].tolist()}, int(Y[i])) for i in range(11)],
    "list of batches": [COLUMNS],
}


@pytest.mark.parametrize("loss", [None, cross_entropy], ids=["own loss", "given loss"])
@pytest.mark.parametrize("form", FORMS)
def test_every_form_of_data_gives_the_same_step(form, loss):
    model = Masked()
    wanted = model(**COLUMNS)["loss"]
    gradient = nn.utils.parameters_to_vector(torch.autograd.grad(wanted, list(model.parameters()))).numpy()
    clients = TorchClients(model, loss, [FORMS[form]], batch=11, test=[FORMS[form]])
    start = clients.parameters()
    torch.testing.assert_close(clients.train(0, start, 0), start - 0.1 * gradient)
    count, metrics = clients.evaluate(0, start)
    assert count == clients.samples(0) == 11 and metrics["loss"] == pytest.approx(wanted.item())
    assert clients.label_counts(0, 3).tolist() == [4, 4, 3] and clients.fisher(0, start, 0, 2).any()


class Whole(nn.Sequential):
    def forward(self, batch):
        return super().forward(batch["x"])


@pytest.mark.filterwarnings("ignore:Using a non-tuple sequence")
@pytest.mark.parametrize("takes_dict", ["", "model", "loss", "augment", "model loss augment"])
def test_each_function_gets_the_keys_x_and_y_as_it_takes_them(takes_dict):
    model = Whole(*with_base()) if "model" in takes_dict else with_base()
    loss = (lambda out, batch: cross_entropy(out, batch["y"])) if "loss" in takes_dict else cross_entropy
    augment = (lambda b, _: (b | {"x": -b["x"]}, None)) if "augment" in takes_dict else lambda x, y: (-x, y)
    keyed = TorchClients(model, loss, [{"x": X.numpy(), "y": Y.tolist()}], augment=augment, test={"x": X, "y": Y})
    plain = TorchClients(with_base(), cross_entropy, [(-X, Y)], test=(X, Y))
    start = plain.parameters()
    np.testing.assert_array_equal(keyed.train(0, start, 0), plain.train(0, start, 0))
    assert keyed.evaluate(0, start) == plain.evaluate(0, start)


@pytest.mark.parametrize("test", [(X, -X), (X.numpy(), -X.numpy()), TensorDataset(X[:2], Y[:2])])
def test_a_test_set_that_may_be_one_for_each_client_is_refused(test):
    with pytest.raises(pycoll.InvalidArgument, match="a DataLoader for the first, or a list for the second"):
        TorchClients(with_base(), cross_entropy, DATA, test=test)
    assert TorchClients(with_base(), cross_entropy, DATA * 2, test=test)._has_central_test


def test_a_list_of_inputs_and_targets_is_not_taken_for_two_clients():
    with pytest.raises(pycoll.InvalidArgument, match="test is a list of arrays, unlike data"):
        TorchClients(with_base(), cross_entropy, DATA, test=[X, Y])
    assert not TorchClients(with_base(), cross_entropy, [X, -X], test=[X, -X])._has_central_test


def test_a_loss_that_sums_is_reported_for_each_sample():
    clients = TorchClients(model := with_base(), nn.CrossEntropyLoss(reduction="sum"), DATA, test=DATA)
    assert clients.evaluate(0, clients.parameters())[1]["loss"] == pytest.approx(cross_entropy(model(X), Y).item())


@pytest.mark.parametrize("wrap", [lambda out: {"logits": out}, lambda out: (out.sum(), out)])
def test_a_loss_of_torch_with_options_gets_the_logits(wrap):
    model, loss = with_base(), partial(cross_entropy, label_smoothing=0.1)
    model.register_forward_hook(lambda _, inputs, outputs: wrap(outputs))
    np.testing.assert_array_equal(trained(model, loss=loss).parameters, trained(with_base(), loss=loss).parameters)


def test_numpy_and_random_are_seeded_and_restored():
    def augment(x, y):
        draws.append((random.random(), np.random.random()))
        return x, y

    draws = []
    for seed in (1, 2):
        random.seed(seed), np.random.seed(seed)
        trained(with_base(), augment=augment, batch=11)
        assert random.random() == random.Random(seed).random()
        assert np.random.random() == np.random.RandomState(seed).random()
    assert draws[:2] == draws[2:] and len(np.unique(draws)) == 4


@pytest.mark.parametrize(
    ("options", "sentence"),
    [
        ({"data": [iter(DATA)]}, "wanted what can be read in every round"),
        ({"data": COLUMNS}, "an entry for each client"),
        ({"data": [{"input": [[1.0], [1.0, 2.0]]}]}, "rows of 'input' differ in length"),
        ({"data": [[{"input_ids": [1]}, {"input_ids": [1, 2]}]]}, "samples do not make a batch"),
        ({"loss": None}, "without a scalar loss"),
        ({"buffers": {"runing_*": "local"}}, "applies to no buffer"),
        ({"method": Method(evaluate_every=1), "test": (X, Y.where(Y > 0, -100))}, "targets include -100"),
        ({"optimizer": "adam"}, "wanted a class"),
    ],
)
def test_bad_arguments_are_named(options, sentence):
    with pytest.raises(pycoll.InvalidArgument, match=sentence):
        trained(with_norm(), **options)


@pytest.mark.slow
def test_lora_on_a_16_bit_llama(tmp_path):
    peft, transformers = pytest.importorskip("peft"), pytest.importorskip("transformers")
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    base = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=3, **sizes)).bfloat16()
    model = peft.get_peft_model(copy.deepcopy(base), peft.LoraConfig(r=2, task_type="CAUSAL_LM"))
    batch = transformers.BatchEncoding({"input_ids": MASK, "labels": MASK})
    federation = trained(model, Method(evaluate_every=1), 2, [batch], None, test=[batch], optimizer=torch.optim.AdamW)
    assert federation.parameters.size == 2 * 2 * 16 and model(**batch).loss < base(**batch).loss
    model.save_pretrained(tmp_path)
    assert_same(peft.PeftModel.from_pretrained(base, tmp_path), model)


# ---- Other models, and stored states


@pytest.fixture(scope="module")
def keys(tmp_path_factory):
    return identities(tmp_path_factory.mktemp("keys"))


def clients_of(model):
    return partial(TorchClients, model, cross_entropy, DATA[:1])


def test_a_party_with_another_model_is_refused(keys, tmp_path):
    renamed = with_base()[:1]
    renamed.head = nn.Linear(5, 3)
    with Deployment(keys, tmp_path, clients=clients_of(with_base()), parties=["a"]) as deployment:
        deployment.serve()
        for model, frozen, words in (
            (with_base(1), "local", "frozen tensor 0 '0.bias'.*frozen='shared'"),
            (with_base().requires_grad_(), None, "freeze different weights.*frozen='average'"),
            (renamed, None, "tensor 0 'head.weight'"),
        ):
            party = federated.Party(deployment.address, keys / "a", timeout=60)
            with pytest.raises(pycoll.MismatchError, match=words):
                federated.Federation(clients_of(model)(), deployment=party, frozen=frozen).run(1)


def test_a_party_whose_buffer_changes_is_told_the_way_out(keys, tmp_path):
    with Deployment(keys, tmp_path, clients=clients_of(centred()), parties=["a"]) as deployment:
        deployment.serve()
        party = federated.Party(deployment.address, keys / "a", timeout=60)
        with pytest.raises(pycoll.InvalidArgument, match="'mean' changes"):
            federated.Federation(clients_of(centred())(), deployment=party).run(1)


def test_a_state_without_its_base_is_refused_by_another():
    state = trained(with_base(), optimizer=torch.optim.SGD).state_dict()
    trained(with_base()).load_state_dict(state)
    with pytest.raises(pycoll.InvalidArgument, match=r"other frozen weights.*frozen='shared'"):
        trained(with_base(1)).load_state_dict(state)


@pytest.mark.parametrize(
    ("before", "after", "privacy"),
    [
        (with_base, lambda: with_base().requires_grad_(), None),
        (lambda: with_base().requires_grad_(), with_base, None),
        (with_norm, with_norm, federated.Central(1, 1)),
    ],
    ids=["unfrozen", "frozen", "statistics become local"],
)
def test_a_state_loads_when_other_tensors_travel(before, after, privacy, tmp_path):
    trained(saved := before(), Method(optimizer=federated.FedAdam())).save(tmp_path / "state")
    clients = TorchClients(after(), cross_entropy, DATA, buffers=privacy and {"*": "local"})
    federation = federated.Federation(clients, Method(optimizer=federated.FedAdam(), privacy=privacy), Alone())
    federation.load(tmp_path / "state")
    clients.assign(federation.parameters)
    assert (
        all(map(torch.equal, clients.model.parameters(), saved.parameters(), strict=True))
        and not federation.run(1)[0].void
    )


def on_two_ranks(models, prepare):
    def body(comm):
        clients = TorchClients(models[comm.rank], cross_entropy, DATA)
        federation = federated.Federation(clients, Method(codec="sign", optimizer=federated.FedAvgM()), comm)
        prepare(federation, clients.model)
        federation.run(1)
        clients.assign(federation.parameters)

    loopback.run(2, body, timeout=60)
    assert_same(*models)
    return models[1]


def test_ranks_get_the_servers_unseeded_base():
    assert_same(on_two_ranks([with_base(0), with_base(1)], lambda *_: None)[0], with_base(0)[0])


@pytest.mark.parametrize("frozen", ["shared", "local"])
def test_unfreezing_between_runs_is_refused(frozen):
    federation = federated.Federation(clients_of(model := with_base())(), comm=Alone(), frozen=frozen)
    federation.run(1)
    model.requires_grad_()
    with pytest.raises(pycoll.InvalidArgument, match=r"'0\.bias' was unfrozen.*frozen='average'"):
        federation.run(1)


class OwnLoop(TorchClients):
    def train(self, client, parameters, round):
        nn.utils.vector_to_parameters(torch.from_numpy(parameters), self.model.parameters())
        parameters += 1
        return nn.utils.parameters_to_vector(self.model.parameters()).detach().numpy()


@pytest.mark.parametrize("kind", [TorchClients, OwnLoop])
@pytest.mark.parametrize("method", [Method(privacy=federated.Local(1, 1)), Method(federated.Fisher(2))])
def test_flat_arrays_have_the_base_although_it_does_not_travel(kind, method):
    clients = kind(with_base(), cross_entropy, DATA)
    federation = federated.Federation(clients, method, Alone())
    np.testing.assert_array_equal(federation.parameters, clients.parameters())
    federation.run(2)
    nn.utils.vector_to_parameters(torch.from_numpy(federation.parameters), (other := with_base(1)).parameters())
    assert_same(other[0], with_base()[0])
    assert not torch.equal(other[1].bias, with_base()[1].bias) and federation.state_dict()["model"]["constant"]


def test_on_round_may_unfreeze_an_averaged_base():
    def result(model):
        clients = TorchClients(model, cross_entropy, DATA)
        federation = federated.Federation(clients, Method(optimizer=federated.FedAdam()), Alone(), frozen="average")
        model[0].requires_grad_(False)
        federation.run(3, lambda _: model.requires_grad_())
        return federation.parameters

    np.testing.assert_array_equal(result(with_base()), result(with_base().requires_grad_()))


@pytest.mark.parametrize("student", [with_base(1), with_base().requires_grad_()])
def test_distillation_uses_the_clients_base(student):
    own, other = (trained(with_base(), Method(federated.Distill(each, X, 1))) for each in (with_base(), student))
    np.testing.assert_array_equal(own.parameters, other.parameters)


def state_with_base():
    parameters = nn.utils.parameters_to_vector(with_base(1).parameters()).detach().numpy()
    return {"round": 0, "parameters": parameters, "optimizer": {"velocity": np.ones(43)}, "asked": {}}


def test_the_base_in_an_old_state_reaches_all_ranks():
    state = state_with_base()
    model = on_two_ranks([with_base(), with_base()], lambda own, _: own.is_server and own.load_state_dict(state))
    assert_same(model[0], with_base(1)[0])


def test_the_base_in_an_old_state_reaches_a_party(keys, tmp_path):
    method, clients = Method(codec="int8"), clients_of(with_base())
    with Deployment(keys, tmp_path, method, 2, clients) as deployment:
        deployment.join("a", keeps=True)
        server = federated.Server(deployment.port, ["a"], keys / "server", host="127.0.0.1", timeout=60)
        federation = federated.Federation(clients(), method, deployment=server)
        federation.load_state_dict(state_with_base())
        assert federation.run(2)[-1].reported == [0]
        deployment.end("a")
    clients_of(model := with_base())().assign(np.load(tmp_path / "a.npy"))
    assert_same(model[0], with_base(1)[0])


@pytest.mark.parametrize("release", ["479b7b6", "federation-2-ledger-1"])
def test_a_stored_state_of_a_partly_frozen_model_resumes(release):
    from released import HERE, frozen

    (clients, resumed), (others, uninterrupted) = frozen.build(Alone()), frozen.build(Alone())
    assert resumed.load(HERE / release / "frozen.npz") == 2
    resumed.run(1), uninterrupted.run(3)
    clients.assign(resumed.parameters), others.assign(uninterrupted.parameters)
    torch.testing.assert_close(clients.model.state_dict(), others.model.state_dict())
