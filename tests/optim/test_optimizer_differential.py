"""Drawn scripts under pycoll's optimizers and in one process. `make optimizer-differential` runs 300."""

import pytest

torch = pytest.importorskip("torch", "2.13")
from optimizer_differential.compare import differences, refusal  # noqa: E402
from optimizer_differential.draws import draw  # noqa: E402
from optimizer_differential.reference import run_alone  # noqa: E402
from optimizer_differential.trial import try_scripts  # noqa: E402

import pycoll  # noqa: E402


@pytest.mark.parametrize("seeds", [range(12), pytest.param(range(12, 60), marks=pytest.mark.slow)], ids=str)
def test_scripts_equal_one_process_or_are_refused(seeds):
    outcomes = list(try_scripts(seeds))
    assert not [each for each in outcomes if each.faults]
    assert len({draw(each.seed).wrapper for each in outcomes if not each.refusal}) == 4


@pytest.mark.parametrize("name", ["head.bias", "layers.0.mean", "layers.1.norm.running_var"])
@pytest.mark.parametrize("error", [0.002, torch.nan])
def test_the_comparison_finds_planted_faults(name, error):
    script = draw(0)
    script.layers = [("center", "trained", 1), ("norm", "trained", 1)]
    wanted = run_alone(script)
    assert not any(differences(script, wanted, wanted))
    assert any(differences(script, [{**wanted[0], name: wanted[0][name] + error}, *wanted[1:]], wanted))


def test_only_a_listed_error_of_pycoll_on_all_ranks_is_a_refusal():
    script, words = draw(0), "was frozen when"
    script.layers = [("linear", "frozen before wrapping, thaws", 1)]
    listed, left = (pycoll.InvalidArgument, words), (pycoll.PeerFailed, "")
    assert refusal(script, [listed, listed]) == refusal(script, [listed, left]) == words
    for other in None, (ValueError, words), (pycoll.Timeout, ""), (pycoll.InvalidArgument, "another"):
        assert not refusal(script, [listed, other])
    assert not refusal(script, [left, left])
