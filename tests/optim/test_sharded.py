"""ShardedOptimizer, and both optimizers where a torch optimizer was: workers/sharded.py, workers/drop_in.py."""

import pytest
from support.launch import run_group
from support.starts import Start, over_ranks

torch = pytest.importorskip("torch")
import pycoll  # noqa: E402

# What memory that ranks share, its order of sums, or another number of ranks could change.
SOME = [
    "equal_to_unsharded",
    "memory_falls_with_ranks",
    "whole_parameters_are_balanced",
    "gradients_leave_and_come_whole",
    "state_of_other_numbers_of_ranks",
    "kinds_of_parameters",
]


@over_ranks(
    Start("tcp", 3, "drop_in", "sharded").slow(), Start("fork", 4, *(f"sharded.{case}" for case in SOME)).slow()
)
def test_sharded(start, case):
    start.check(case)


@pytest.mark.parametrize("set_to_none", [True, False])
@pytest.mark.parametrize("by", ["optimizer", "model"])
def test_an_unused_parameter_is_stepped_as_in_one_process(by, set_to_none):
    def train(wrap):
        weights = [torch.nn.Parameter(torch.ones(3)) for _ in range(4)]
        optimizer = wrap(torch.optim.SGD(weights, 0.125, momentum=0.5, weight_decay=0.25))
        for step in range(3):
            (optimizer if by == "optimizer" else torch.nn.ParameterList(weights)).zero_grad(set_to_none)
            sum(weights[: 1 if step else 3]).sum().backward()
            optimizer.step()
            weights[2].requires_grad_(False).grad = None
        return torch.stack(weights)

    run_group(2, lambda _: torch.testing.assert_close(train(pycoll.ShardedOptimizer), train(lambda plain: plain)))


def test_bad_arguments_are_named():
    p = [torch.nn.Parameter(torch.ones(3))]
    table = [
        ("must be a torch.optim.Optimizer, got list", lambda: pycoll.ShardedOptimizer(p)),
        ("wanted auto, elements or parameters", lambda: pycoll.ShardedOptimizer(torch.optim.SGD(p), split="rows")),
        ("SparseAdam takes sparse gradients only", lambda: pycoll.ShardedOptimizer(torch.optim.SparseAdam(p))),
        ("SparseAdam takes sparse gradients only", lambda: pycoll.DistributedOptimizer(torch.optim.SparseAdam(p))),
        (
            "is a ShardedOptimizer already",
            lambda: pycoll.DistributedOptimizer(pycoll.ShardedOptimizer(torch.optim.SGD(p))),
        ),
    ]
    for text, call in table:
        with pytest.raises(pycoll.InvalidArgument) as raised:
            call()
        assert text in str(raised.value)


def test_layouts():
    from pycoll.optim.sharding.bucket import by_elements, by_parameters

    parameters = [torch.empty(n) for n in (100, 32, 0, 33)]  # 4, 1, 1 and 2 lines of 32
    even = by_elements(parameters, 3)
    assert (even.begins, even.counts) == ([0, 128, 160, 192], [96, 96, 96])
    loads = [0, 0, 0]
    whole = by_parameters(parameters, loads)
    assert (whole.begins, whole.counts, loads) == ([0, 192, 224, 128], [128, 64, 64], [400, 132, 128])
    assert by_parameters(parameters[:1], loads).counts == [32, 32, 128]  # to the rank that has least so far
