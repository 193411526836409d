"""DistributedOptimizer: over ranks it trains as one process does (workers/optimizer.py), and refuses what is wrong."""

import pytest
from support.starts import Start, over_ranks

torch = pytest.importorskip("torch")
import pycoll  # noqa: E402

WORKERS = ("optimizer", "optimizer_life")


@over_ranks(Start("fork", 3, *WORKERS), Start("fork", 1, *WORKERS), Start("tcp", 2, *WORKERS).slow())
def test_trains_as_one_process(start, case):
    start.check(case)


def model():
    return torch.nn.Linear(3, 2)


def sgd(parameters):
    return torch.optim.SGD(parameters, lr=0.1)


def test_bad_arguments_are_named():
    m = model()
    wrapped = pycoll.DistributedOptimizer(sgd(m.parameters()))
    names = list(m.named_parameters())
    table = [
        ("must be a torch.optim.Optimizer, got Linear", lambda: pycoll.DistributedOptimizer(m)),
        ("is a DistributedOptimizer already", lambda: pycoll.DistributedOptimizer(wrapped)),
        (
            "bucket_bytes is 0, wanted",
            lambda: pycoll.DistributedOptimizer(sgd(m.parameters()), bucket_bytes=0),
        ),
        (
            "bucket_bytes is 1.5, wanted",
            lambda: pycoll.DistributedOptimizer(sgd(m.parameters()), bucket_bytes=1.5),
        ),
        ("must give (name, parameter) pairs", lambda: pycoll.DistributedOptimizer(sgd(m.parameters()), m.parameters())),
        ("'weight' a float, not a tensor", lambda: pycoll.DistributedOptimizer(sgd(m.parameters()), [("weight", 1.0)])),
        ("is empty", lambda: pycoll.DistributedOptimizer(sgd(m.parameters()), [])),
        (
            "lacks parameter 1 of group 0, float32[2]",
            lambda: pycoll.DistributedOptimizer(sgd(m.parameters()), names[:1]),
        ),
        (
            "the name 'a' to two parameters",
            lambda: pycoll.DistributedOptimizer(sgd(m.parameters()), [("a", p) for p in m.parameters()]),
        ),
        (
            "'group0.0' is on meta",
            lambda: pycoll.DistributedOptimizer(sgd(torch.nn.Linear(2, 2, device="meta").parameters())),
        ),
    ]
    for text, call in table:
        with pytest.raises(pycoll.InvalidArgument) as raised:
            call()
        assert text in str(raised.value)
        assert "\n" not in str(raised.value)


def test_cannot_be_pickled():
    import copy

    with pytest.raises(TypeError, match="save its state_dict"):
        copy.deepcopy(pycoll.DistributedOptimizer(sgd(model().parameters())))


def test_buckets_are_planned_in_reverse_order_by_dtype():
    from pycoll.optim.buckets import plan

    named = [(str(i), torch.zeros(4, dtype=torch.float64 if i in (1, 4) else torch.float32)) for i in range(6)]
    order = [[name for name, _ in bucket] for bucket in plan(named, 32)]
    # float32: 16 bytes each, two a bucket; float64: 32 bytes each, one a bucket. Sorted by the last one's place.
    assert order == [["4"], ["5", "3"], ["1"], ["2", "0"]]
    assert [len(bucket) for bucket in plan(named, 1)] == [1] * 6
    assert len(plan(named, 1 << 20)) == 2
    assert plan([], 1) == []
