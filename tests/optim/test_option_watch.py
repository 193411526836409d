"""Learning rates that drift apart between ranks: every optimizer that makes ranks step alike tells all of them."""

from functools import partial

import pytest

torch = pytest.importorskip("torch")
import pycoll  # noqa: E402
from pycoll import loopback  # noqa: E402

KINDS = {
    "DistributedOptimizer": pycoll.DistributedOptimizer,
    "ShardedOptimizer": pycoll.ShardedOptimizer,
    "LocalSGD": partial(pycoll.LocalSGD, sync_every=5),
    "DiLoCo": partial(pycoll.DiLoCo, sync_every=5, fragments=2, delay=3),
    "GossipOptimizer": pycoll.gossip.GossipOptimizer,
}


def train(optimizer, parameter, scheduler, losses):
    for loss in losses:
        optimizer.zero_grad()
        parameter.sum().backward()
        optimizer.step()
        scheduler.step(loss)


@pytest.mark.sweep
@pytest.mark.parametrize("kind", KINDS)
def test_a_scheduler_that_sees_the_loss_of_its_own_rank(kind):
    def run(comm):
        parameter = torch.nn.Parameter(torch.ones(4))
        optimizer = KINDS[kind](torch.optim.Adam([parameter], lr=0.5), comm=comm)
        scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=7, cooldown=1000)
        train(optimizer, parameter, scheduler, [1.0] * 7)  # a plateau everywhere, but not yet long enough
        # Only on rank 1 does it go on.
        with pytest.raises(pycoll.MismatchError) as raised:
            train(optimizer, parameter, scheduler, [1.0 if comm.rank == 1 else -step for step in range(70)])
        optimizer.param_groups[0]["lr"] = 0.5
        getattr(optimizer, "broadcast_state", lambda: None)()  # The rates have parted the replicas.
        train(optimizer, parameter, scheduler, [-100.0] * 40)  # in step again
        optimizer.own_options = {"lr"}
        optimizer.param_groups[0]["lr"] = 0.1 * (1 + comm.rank)
        train(optimizer, parameter, scheduler, [-100.0] * 70)
        optimizer.close()
        return str(raised.value)

    sentence = f"{kind}: lr of parameter group 0 is 0.25 on rank 1, but 0.5 on rank 0"
    assert loopback.run(3, run, timeout=60) == [f"{sentence}; if that is intended, list the option in own_options"] * 3


def test_at_the_end_of_training():
    """Also where it was shorter than a round."""

    def run(comm, make, end):
        parameter = torch.nn.Parameter(torch.ones(4))
        optimizer = make(torch.optim.SGD([parameter], lr=0.5, momentum=0.5), comm=comm)
        optimizer.param_groups[0]["momentum"] += 1e-12 * comm.rank  # as another processor may round
        end(optimizer)
        optimizer.param_groups[0]["momentum"] += 0.1 * comm.rank
        with pytest.raises(pycoll.MismatchError, match=r"momentum of parameter group 0 is 0\.6 on rank 1, but 0\.5 on"):
            end(optimizer)

    for kind, end in (
        ("LocalSGD", pycoll.LocalSGD.synchronize),
        ("GossipOptimizer", pycoll.gossip.GossipOptimizer.average),
    ):
        loopback.run(2, partial(run, make=KINDS[kind], end=end), timeout=60)
