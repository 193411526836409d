"""How the benchmark of local steps turns losses and timed steps into times."""

import pytest

pytest.importorskip("torch")
from reports import readme
from training.suite.pace import ALONE, HOOK, OPTION, OWN, PEER, Paces
from training.suite.report import Report

from pycoll.training.gradients.auto.candidates import LOCAL_EXTRA_STEPS


def test_each_contender_gets_its_best_setting():
    """A loss of 2 is that of 70 % of the dense steps, and one of 0.5 that of 1 / 0.7 times as many."""
    few = {"dense": 1, "shorter": 2, "batch:8": 0.5, "batch:4 lr=0.5": 2, "torch-powersgd:1": 4, "torch-powersgd:4": 2}
    many = {OPTION: 1, "torchft-diloco:50": 2}
    losses = [("transformer/2", few | {OPTION: 4, "torchft-diloco:50": 1}), ("transformer/8", many)]
    runs = [{"task": task, "seed": 0, "method": m, "loss": loss} for task, each in losses for m, loss in each.items()]
    steps = {OPTION: 1.1, "torch-powersgd:1": 5, "torch-powersgd:4": 7}
    timed = [{"task": "transformer/8", "hosts": 8, "method": method, "step": step} for method, step in steps.items()]
    wanted = {ALONE: 8 * 0.7, HOOK: 7 / 0.7, OWN: 1.1, PEER: 1.75 / 0.7}
    assert Paces(timed, Report(runs)).times("transformer/8") == pytest.approx(wanted)


def test_auto_counts_the_extra_steps_that_were_measured():
    paces = readme.paces()
    assert round(max(paces.losses.extra_steps(task, OPTION) for task in paces.tasks)) / 100 == LOCAL_EXTRA_STEPS
