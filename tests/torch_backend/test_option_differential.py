"""Drawn scripts with and without PYCOLL_CODEC. `make option-differential` runs 300."""

import inspect
from itertools import chain

import pytest

torch = pytest.importorskip("torch", "2.16")
from option_differential import draws  # noqa: E402
from option_differential.compare import differences, differences_of_backends  # noqa: E402
from option_differential.trial import try_script  # noqa: E402
from support.namespaces import Hosts, missing  # noqa: E402
from torch.distributed import fsdp  # noqa: E402
from torch.distributed.algorithms.join import Join  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402


def names_in(kind):
    """Public methods and arguments. The one required argument of a method is drawn with the method."""
    for name, member in vars(kind).items():
        if name == "__init__" or not name.startswith("_"):
            yield name
            arguments = list(inspect.signature(member).parameters.values())[1:] if inspect.isfunction(member) else []
            if name not in set(chain(*draws.NOT_DRAWN.values())):
                named = [each.name for each in arguments if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)]
                yield from named[kind is fsdp.FSDPModule :]


def test_every_argument_and_method_of_torch_is_drawn_or_has_a_reason():
    kinds = DistributedDataParallel, Join, fsdp.FSDPModule, fsdp.MixedPrecisionPolicy
    public = {*chain(*map(names_in, kinds)), *inspect.signature(fsdp.fully_shard).parameters} - {"__init__"}
    drawn = set(draws.ALSO_DRAWN)
    for script in map(draws.draw, range(300)):
        for part in "arguments", "methods", "join", "precision", "accumulation":
            drawn.update(getattr(script, part, None) or ())
    assert public - drawn - set(chain(*draws.NOT_DRAWN.values())) == set()


@pytest.mark.parametrize(
    ("factors", "line", "words"),
    [
        ((1, 1.001), "it compresses its gradients", "ranks 0 and 1 differ"),
        ((1.001, 1.001), "it stays as it is", "has other bits"),
        ((0.5, 0.5), "it compresses its gradients", "0.50 times Gloo's"),
    ],
)
def test_the_comparison_finds_planted_faults(factors, line, words):
    script, x = draws.draw(1), torch.randn(8, 8)
    script.codec = "elias:2"
    plain, changed = ([({(0, "weight"): x * each}, [(4.0, 8.0)]) for each in run] for run in ((1, 1), factors))
    assert not list(differences(script, plain, plain, [line]))
    assert any(words in each for each in differences(script, plain, changed, [line]))


@pytest.mark.parametrize(("ranks", "error", "is_fault"), [(2, 1e-7, True), (3, 1e-7, False), (3, 1e-3, True)])
def test_backends_may_differ_only_in_the_order_of_sums(ranks, error, is_fault):
    script, x = draws.draw(1), torch.ones(8, 8, dtype=torch.float64)
    script.dtype, script.arguments, script.methods = torch.float32, {}, {}
    gloo, plain = ([({(0, "weight"): each}, [(1.0, 8.0)])] * ranks for each in (x, x + error))
    assert any(differences_of_backends(script, gloo, plain)) == is_fault


@pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")
@pytest.mark.parametrize("seed", [*range(9), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(9, 30))])
def test_a_script_has_gloos_gradients(seed):
    with Hosts(2, "none") as hosts:
        outcome = try_script(draws.draw(seed), hosts)
    assert outcome.is_valid and not outcome.faults, outcome
