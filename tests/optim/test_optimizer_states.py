"""State dicts of optimizers and the hook: their version is read, damage is named, and no residual vanishes unsaid."""

import io
from copy import deepcopy
from functools import partial

import pytest
import torch
from released import workloads
from support.launch import run_group

import pycoll
from pycoll import loopback
from pycoll.training.state.parameter_names import match_names

pytestmark = pytest.mark.filterwarnings("error::RuntimeWarning")

TOPK = pycoll.TopK(0.1, exact=True)
KINDS = {
    "distributed": partial(pycoll.DistributedOptimizer, codec=pycoll.Compression(TOPK, momentum=0.9)),
    "sharded": pycoll.ShardedOptimizer,
    "diloco": partial(pycoll.DiLoCo, sync_every=2, codec=TOPK),
}


def trained(kind, comm, steps=2, prefix="", **options):
    model = torch.nn.Linear(64, 32)
    named = [(prefix + name, parameter) for name, parameter in model.named_parameters()]
    optimizer = KINDS[kind](torch.optim.Adam(model.parameters()), named, comm, **options)
    for step in range(steps):
        optimizer.zero_grad()
        model(torch.randn(4, 64, generator=torch.Generator().manual_seed(comm.rank + step))).square().sum().backward()
        optimizer.step()
    return optimizer


def ours(state):
    return state.get("pycoll", state)


def by_file(state):
    file = io.BytesIO()
    torch.save(state, file)
    file.seek(0)
    return torch.load(file, weights_only=True)


@pytest.mark.parametrize("kind", KINDS)
def test_a_newer_or_damaged_state_is_refused_and_changes_nothing(kind):
    def run(comm):
        source, optimizer = trained(kind, comm), trained(kind, comm, 0)
        state, before = by_file(source.state_dict()), str(optimizer.state_dict())
        assert ours(state)["version"] == 4
        newer = deepcopy(state)
        ours(newer)["version"] = 5
        for form in (newer, [newer]):
            with pytest.raises(pycoll.InvalidArgument, match="has version 5 and this release reads up to version 4"):
                optimizer.load_state_dict(form)
        damaged = [None, [], [3], {}]
        for way in [lambda s: s, ours] + [lambda s: ours(s)["fragments"][0]] * (kind == "diloco"):
            for key in way(state).keys() - {"version", "pycoll", "pycoll_by_rank", "pycoll_bucket_order", "feedback"}:
                damaged += [deepcopy(state), deepcopy(state)]
                del way(damaged[-2])[key]
                way(damaged[-1])[key] = "text"
        for each in damaged:
            with pytest.raises(pycoll.InvalidArgument, match=r"is damaged: |wanted a state of a DiLoCo"):
                optimizer.load_state_dict(each)
        assert str(optimizer.state_dict()) == before
        optimizer.load_state_dict(state)
        assert str(optimizer.state_dict()) == str(source.state_dict())

    loopback.run(1, run)


@pytest.mark.parametrize("kind", ["distributed", "diloco"])
def test_the_version_of_a_full_state_is_read(kind):
    def run(comm):
        optimizer = trained(kind, comm)
        full = by_file(optimizer.full_state_dict())
        assert full["pycoll"]["version"] == full["pycoll_ranks"][0]["pycoll"]["version"] == 4
        with pytest.raises(pycoll.InvalidArgument, match="has version 5"):
            optimizer.load_state_dict({**full, "pycoll": {"version": 5}})

    loopback.run(1, run)


@pytest.mark.parametrize(
    ("saved", "own"),
    [
        (["module.a.w"], ["a.w"]),
        (["a.w"], ["_orig_mod.module.a.w"]),
        (["module.a._orig_mod.w"], ["_orig_mod.a.w"]),
        (["module.w", "module.module.w"], ["w", "module.w"]),
        (["w", "module.w"], ["w", "module.w"]),
    ],
)
def test_names_match_whatever_wraps_the_model(saved, own):
    assert match_names([*saved, "submodule.w"], own) == dict(zip(saved, own, strict=True))


@pytest.mark.parametrize(("before", "after"), [(3, 1), (3, 2), (2, 3)])
def test_diloco_keeps_the_mean_of_its_residuals_on_other_ranks(before, after):
    def save(comm):
        optimizer = trained("diloco", comm)
        return optimizer.residuals()[0], optimizer.full_state_dict()

    def load(comm):
        optimizer = trained("diloco", comm, 0)
        optimizer.load_state_dict(deepcopy(fulls[0]))
        return optimizer.residuals()[0]

    residuals, fulls = zip(*loopback.run(before, save), strict=True)
    assert residuals[0].any()
    torch.testing.assert_close(sum(loopback.run(after, load)) / after, sum(residuals) / before)


def test_optimizers_without_a_codec_say_that_they_drop_residuals():
    def run(comm):
        for source, kind, options in [("diloco", "diloco", {"codec": None}), ("distributed", "sharded", {})]:
            with pytest.warns(RuntimeWarning, match="drops the saved residuals"):
                trained(kind, comm, 0, **options).load_state_dict(trained(source, comm).state_dict())

    loopback.run(1, run)


@pytest.mark.parametrize(("saved", "own"), [("module.", ""), ("", "_orig_mod.module."), ("_orig_mod.", "module.")])
def test_residuals_are_found_under_the_prefixes_of_wrappers(saved, own):
    def run(comm):
        source, optimizer = trained("distributed", comm, prefix=saved), trained("distributed", comm, 0, own)
        optimizer.load_state_dict(by_file(source.state_dict()))
        assert all(tensor.any() for tensor in source.residuals())
        assert str(optimizer.state_dict()).replace(own, "") == str(source.state_dict()).replace(saved, "")

    loopback.run(2, run)


def test_residuals_that_are_not_loaded_are_named():
    def run(comm):
        optimizer = trained("distributed", comm)
        state = optimizer.state_dict()
        for target in (trained("distributed", comm, 0, "net."), trained("distributed", comm, 0, codec=None)):
            with pytest.warns(RuntimeWarning) as caught:
                target.load_state_dict(state)
            assert "drops the saved residuals of 'weight', which match no parameter" in str(caught[0].message)
        with pytest.warns(RuntimeWarning, match="without the key 'pycoll'"):
            optimizer.load_state_dict(optimizer.optimizer.state_dict())
        state["pycoll"]["residuals"]["weight"] = torch.ones(64)
        with pytest.raises(pycoll.InvalidArgument, match=r"\[64\] for parameter 'weight', wanted \[32, 64\]"):
            optimizer.load_state_dict(state)

    loopback.run(1, run)


def test_the_hook_checks_its_state(tmp_path):
    def body(comm):
        workloads.start_torch_group(comm, tmp_path)
        training = workloads.Training("hook", comm)
        training.run(range(2))
        hook = training.keeper
        state = by_file(hook.state_dict())
        residual = state["residuals"]["weight"]
        assert state["version"] == 4 and residual.any()
        for wrong, words in [({"version": 5}, "has version 5"), ({"residuals": None}, "'residuals' is None")]:
            with pytest.raises(pycoll.InvalidArgument, match=words):
                hook.load_state_dict(state | wrong)
        with pytest.warns(RuntimeWarning, match="residuals of 'other', which match no parameter"):
            hook.load_state_dict(state | {"residuals": {"other": residual}})
        hook.load_state_dict(state | {"residuals": {"_orig_mod.module.weight": residual}})
        assert torch.equal(hook.state_dict()["residuals"]["weight"], residual)

    run_group(2, body, 120, 60)
