"""What base/migrations.py does beyond the stored samples, which test_released_samples.py loads."""

import sys

import pytest
import torch
from released import HERE, workloads
from support.launch import check_command

import pycoll
from pycoll import loopback


def test_old_pickles_need_no_import_and_no_torch():
    program = """
import pickle, sys
assert pickle.loads(b"cpycoll.powersgd\\nPowerSGD\\n.") is sys.modules["pycoll"].PowerSGD
assert pickle.loads(b"cpycoll.schedule\\nWarmup\\n.") is sys.modules["pycoll"].Warmup
assert "torch" not in sys.modules
"""
    check_command([sys.executable, "-c", program], 120)


def sample(release, name, comm):
    return torch.load(HERE / release / f"{name}.pt", weights_only=False)["ranks"][comm.rank]


@pytest.mark.parametrize("name", ["diloco", "gossip-optimizer"])
def test_a_model_that_is_loaded_after_a_state_without_resets_is_no_edit(name):
    def body(comm):
        own, training = sample("4613572", name, comm), workloads.Training(name, comm)
        training.keeper.load_state_dict(own["state"])
        training._put(own["parameters"])
        assert not any(resets.watch.is_not_as_saved() for resets in getattr(training.keeper, "_resets", ()))
        torch.testing.assert_close(training.finish(), own["later"])

    loopback.run(2, body)


@pytest.mark.parametrize(
    ("release", "change", "words"),
    [
        ("4613572", lambda own: own.update(fragments=None), "'pycoll.fragments' is None"),
        ("4613572", lambda own: own.update(fragments=[3, 4]), "'pycoll.fragments.0' is 3"),
        ("4613572", lambda own: own["fragments"].pop(), "the state has fragments of"),
        ("4613572", lambda own: own["fragments"][0].pop("outer"), "no 'pycoll.fragments.0.outer_optimizer'"),
        ("3fc34d1", lambda own: own["fragments"][0].pop("resets"), "no 'pycoll.fragments.0.resets'"),
        ("3fc34d1", lambda own: own["fragments"][0]["update_rule"].pop("rule"), "no '.*update_rule.rule'"),
        ("3fc34d1", lambda own: own["fragments"][0]["update_rule"].update(rule=0), "update_rule.rule' is 0"),
        ("3fc34d1", lambda own: own["fragments"][0]["update_rule"].update(rule=4), "update_rule.rule' is 4"),
    ],
)
def test_a_damaged_old_state_is_refused(release, change, words):
    def body(comm):
        state = sample(release, "diloco", comm)["state"]
        change(state["pycoll"])
        with pytest.raises(pycoll.InvalidArgument, match=words):
            workloads.Training("diloco", comm).keeper.load_state_dict(state)

    loopback.run(1, body)
