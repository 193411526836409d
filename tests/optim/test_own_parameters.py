"""A wrapper refuses to step parameters that it does not exchange."""

from functools import partial

import pytest
from support.launch import run_group

torch = pytest.importorskip("torch")
pytest.importorskip("torch._dynamo")  # Optimizers import it, which each forked rank would do anew.

import pycoll  # noqa: E402
from pycoll.gossip import GossipOptimizer  # noqa: E402

RATE = 0.25
LOCAL = [partial(kind, sync_every=2) for kind in (pycoll.LocalSGD, pycoll.DiLoCo, pycoll.SparseLoCo)]
LOCAL += [GossipOptimizer]


def train(comm, wrap, how):
    shared, own = torch.nn.Parameter(torch.ones(8, 8)), torch.nn.Parameter(torch.zeros(1), requires_grad=False)
    inner = torch.optim.SGD([shared, own] if how == "unfrozen" else [shared], RATE)
    optimizer = wrap(inner, zip("ab", inner.param_groups[0]["params"], strict=False), comm)
    own.requires_grad_()
    if how == "group":
        inner.add_param_group({"params": [own]})
    elif how == "appended":
        inner.param_groups[0]["params"].append(own)
    (shared.sum() + own.sum()).backward()
    with pytest.raises(pycoll.InvalidArgument, match=rf"rank {comm.rank}, a parameter of group \d, float32\[1\]"):
        optimizer.step()
    assert own.item() == 0
    optimizer.close()


def test_a_parameter_that_comes_after_wrapping_is_refused():
    def body(comm):
        cases = [(wrap, how) for wrap in (pycoll.DistributedOptimizer, *LOCAL) for how in ("group", "appended")]
        cases += [(wrap, "appended") for wrap in (pycoll.ShardedOptimizer, pycoll.PSOptimizer)]
        for wrap, how in cases + [(wrap, "unfrozen") for wrap in LOCAL]:
            train(comm, wrap, how)

    run_group(2, body)


@pytest.mark.parametrize("options", [{"delay": 1}, {"mode": "async"}], ids=str)
def test_an_edit_that_a_stale_worker_s_next_pull_would_overwrite_is_refused(options):
    def body(comm):
        weight = torch.nn.Parameter(torch.ones(8))
        with pycoll.PSOptimizer(torch.optim.SGD([weight], RATE), [("a", weight)], comm, **options) as optimizer:
            weight.grad = torch.ones(8)
            optimizer.step()
            weight.data.clamp_(max=-100)
            with pytest.raises(pycoll.InvalidArgument, match=r"was changed.*would overwrite it.*load_state_dict"):
                optimizer.step()

    run_group(2, body)
