"""The optimizers treat buffers and frozen layers as DDP does, and leave a rank's own layers alone."""

import copy
import gc
import os
import signal
from functools import partial
from types import SimpleNamespace
from unittest import mock

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("torch._dynamo")  # Optimizers import it, which each forked rank would do anew.
from support.launch import run_group  # noqa: E402
from support.sum_order import regrouped  # noqa: E402
from support.waiting import until  # noqa: E402
from torch import nn  # noqa: E402

import pycoll  # noqa: E402
from pycoll import DiLoCo, DistributedOptimizer, LocalSGD, ShardedOptimizer, SparseLoCo  # noqa: E402
from pycoll.gossip import GossipOptimizer  # noqa: E402
from pycoll.parameter_server.worker import Pending  # noqa: E402

AVERAGING = [DistributedOptimizer, ShardedOptimizer, partial(DistributedOptimizer, on_failure="continue")]
LOCAL = [partial(kind, sync_every=2) for kind in (LocalSGD, DiLoCo, SparseLoCo)]
LOCAL += [partial(LocalSGD, sync_every=2, on_failure="continue"), GossipOptimizer]
ALL = [*AVERAGING, partial(DistributedOptimizer, error_reset=True), *LOCAL]


class Center(nn.Module):
    """Training both changes and reads its buffer, from step `first` on."""

    def __init__(self, first):
        super().__init__()
        self.register_buffer("mean", torch.randn(4))
        self.wait = first

    def forward(self, x):
        self.wait -= self.training
        if self.training and self.wait < 0:
            self.mean.data.lerp_(x.detach().mean(0), 0.5)
        return x - self.mean


class Model(nn.Module):
    def __init__(self, seed, first=0):
        super().__init__()
        torch.manual_seed(seed)
        self.register_buffer("order", torch.randperm(4), persistent=False)
        self.register_buffer("mask", (torch.rand(1, 4) < 0.8).expand(8, 4), persistent=False)
        self.base = nn.Linear(4, 4).requires_grad_(False)
        self.center, self.norm, self.head = Center(first), nn.BatchNorm1d(4), nn.Linear(4, 1)

    def forward(self, x):
        x = self.base(x[:, self.order] * self.mask)
        return self.head(self.norm(x) * self.center(x))


def sgd(model):
    return torch.optim.SGD([*model.norm.parameters(), *model.head.parameters()], 0.05)


def train(comm, model, optimizers, steps):
    for step in range(steps):
        model.zero_grad()
        x = torch.randn(8, 4, generator=torch.Generator().manual_seed(10 * step + comm.rank))
        (model(x) - x[:, :1]).square().mean().backward()
        for optimizer in optimizers:
            optimizer.step()


def end(optimizer):
    getattr(optimizer, "average" if isinstance(optimizer, GossipOptimizer) else "synchronize")()


def differing(comm, model):
    first, second = comm.allgather_object(
        {n: x.detach() for n, x in (*model.named_parameters(), *model.named_buffers())}
    )
    return {name for name in first if not torch.equal(first[name], second[name])}


def test_training_equals_that_of_ddp():
    def run(comm, model, norm, optimizer):
        """It evaluates after training, and again after training on with fixed statistics."""
        outputs = []
        for trains_statistics in True, False:
            model.train()
            norm.train(trains_statistics)
            train(comm, model, [optimizer], 3)
            with torch.no_grad():
                outputs.append(model.eval()(torch.ones(8, 4)))
        return outputs

    def body(comm):
        wanted = Model(comm.rank)
        wanted.mask = wanted.mask.contiguous()
        ddp = nn.parallel.DistributedDataParallel(wanted)
        outputs = run(comm, ddp, wanted.norm, sgd(wanted))
        for wrap in *AVERAGING, pycoll.PSOptimizer:
            model = Model(comm.rank)
            optimizer = wrap(sgd(model), model.named_parameters(), comm)
            torch.testing.assert_close(run(comm, model, model.norm, optimizer), outputs)
            assert not differing(comm, model)
            torch.testing.assert_close(model.state_dict(), wanted.state_dict())
            optimizer.close()

    run_group(2, body, backend="pycoll")


@pytest.mark.slow
def test_all_start_as_rank_0_and_local_steps_end_with_one_model():
    def body(comm):
        for wrap in ALL:
            model = Model(comm.rank)
            around = nn.Sequential(model, Center(0)) if comm.rank == 0 else model  # Rank 0 alone evaluates with it.
            optimizer = wrap(sgd(model), None, comm)
            assert not differing(comm, model)
            torch.testing.assert_close(model.state_dict(), Model(0).state_dict(), rtol=0, atol=0)
            if comm.rank == 0:
                with torch.no_grad():
                    around.eval()(torch.ones(8, 4))
            train(comm, model.train(), [optimizer], 5)
            if wrap in LOCAL:
                end(optimizer)
                assert not differing(comm, model)
            optimizer.close()

    run_group(2, body)


def test_layers_with_a_tied_weight_start_as_rank_0s():
    def body(comm):
        torch.manual_seed(comm.rank)
        model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
        model[1].weight = model[0].weight
        for layer in model:
            layer.bias.requires_grad_(False)
            layer.register_buffer("mask", torch.rand(4, 4))
        DistributedOptimizer(torch.optim.SGD([model[0].weight], 0.1), None, comm).close()
        assert not differing(comm, model)

    run_group(2, body)


def test_a_model_is_found_in_a_frozen_heap():
    def body(comm):
        model = Model(comm.rank)
        gc.freeze()
        DistributedOptimizer(sgd(model), None, comm).close()
        assert not differing(comm, model) and not any(each is model for each in gc.get_objects())

    run_group(2, body)


@pytest.mark.slow
def test_buffers_that_come_to_matter_later_follow_rank_0():
    def body(comm):
        for wrap in DistributedOptimizer, partial(LocalSGD, sync_every=2):
            model = Model(comm.rank, first=4)
            train(comm, model, [optimizer := wrap(sgd(model), None, comm)], 4)
            model.norm.eval()
            train(comm, model, [optimizer], 40)
            assert not differing(comm, model)
            optimizer.close()

    run_group(2, body)


class Projection(nn.Module):
    """It draws its buffers in its forward pass number `first`."""

    def __init__(self, first):
        super().__init__()
        self.wait = first

    def forward(self, x):
        self.wait -= 1
        if self.wait == -1:
            self.register_buffer("matrix", torch.randn(4, 4))
            self.register_buffer("own", torch.randn(4))
        return x @ self.matrix if self.wait < 0 else x


@pytest.mark.parametrize(("first", "steps"), [(0, 2), (3, 40)])
def test_a_buffer_that_a_forward_pass_registers_follows_rank_0(first, steps):
    def body(comm):
        for wrap in DistributedOptimizer, ShardedOptimizer, LOCAL[0], pycoll.PSOptimizer:
            torch.manual_seed(comm.rank)
            model = nn.Sequential(Projection(first), nn.Linear(4, 1))
            model._ddp_params_and_buffers_to_ignore = ["0.own"]
            optimizer = wrap(torch.optim.SGD(model.parameters(), 0.01), model.named_parameters(), comm)
            train(comm, model, [optimizer], steps)
            assert differing(comm, model) == {"0.own"}
            optimizer.close()

    run_group(2, body)


def test_constant_buffers_and_fixed_statistics_cost_a_step_nothing():
    def body(comm):
        sent = []
        for model in Model(0, first=99), nn.ModuleDict({"norm": nn.LayerNorm(4), "head": nn.Linear(4, 1)}):
            model.norm.eval()
            run = model if isinstance(model, Model) else nn.Sequential(*model.values())
            train(comm, run, [optimizer := DistributedOptimizer(sgd(model), None, comm)], 1)
            before = optimizer.stats()["wire_bytes"]
            train(comm, run, [optimizer], 40)
            sent.append(optimizer.stats()["wire_bytes"] - before)
            optimizer.close()
        assert sent[0] == sent[1] > 0

    run_group(2, body)


@pytest.mark.sweep
@pytest.mark.parametrize("how", ["loaded on one rank", "not frozen"])
def test_a_base_that_differs_is_refused(how):
    def body(comm):
        for wrap in ALL:
            model = Model(comm.rank)
            model.base.requires_grad_(how == "not frozen")
            optimizer = wrap(sgd(model), None, comm)
            if how != "not frozen" and comm.rank == 0:
                model.base.reset_parameters()
            with pytest.raises(pycoll.MismatchError, match=r"diverged: 'base\.bias' on rank 1.*freeze and load it"):
                train(comm, model, [optimizer], 2)
                if wrap in LOCAL:
                    end(optimizer)
            optimizer.close()

    run_group(2, body)


@pytest.mark.parametrize("how", ["trained alone", "ignored", "other shape", "loaded on all ranks"])
def test_a_layer_of_a_ranks_own_stays(how):
    def body(comm):
        for wrap in DistributedOptimizer, LOCAL[0]:
            model = Model(comm.rank)
            model.own = nn.Linear(4 + comm.rank * (how == "other shape"), 4, bias=False)
            model.own.register_buffer("scale", torch.randn_like(model.own.weight))
            model.own.requires_grad_(how == "trained alone")
            model._ddp_params_and_buffers_to_ignore = ["own.weight", "own.scale"] * (how == "ignored")
            before = copy.deepcopy(model.own.state_dict())
            optimizers = [wrap(sgd(model), None, comm)]
            optimizers += [torch.optim.SGD(model.own.parameters())] * (how == "trained alone")
            if how == "loaded on all ranks":
                model.own.weight.copy_(before["weight"].add_(1))
                before["scale"] = model.own.scale.clone()
            train(comm, model, optimizers, 36)
            torch.testing.assert_close(model.own.state_dict(), before, rtol=0, atol=0)
            optimizers[0].close()

    run_group(2, body)


def test_the_global_parameters_come_with_the_statistics_of_their_round():
    def body(comm):
        model = Model(comm.rank)
        train(comm, model, [optimizer := LocalSGD(sgd(model), None, comm, sync_every=3)], 3)
        then = copy.deepcopy(model.state_dict())
        train(comm, model, [optimizer], 2)
        now = copy.deepcopy(model.state_dict())
        with optimizer.global_parameters():
            torch.testing.assert_close(model.state_dict(), then, rtol=0, atol=0)
        torch.testing.assert_close(model.state_dict(), now, rtol=0, atol=0)
        optimizer.close()

    run_group(2, body)


@pytest.mark.sweep
@pytest.mark.parametrize("wrap", [DistributedOptimizer, ShardedOptimizer, LOCAL[0]], ids=["whole", "sharded", "local"])
def test_buffers_follow_the_first_survivor(wrap):
    def body(comm):
        model, rank = Model(comm.rank), SimpleNamespace(rank=comm.rank)
        train(rank, model, [optimizer := wrap(sgd(model), None, comm, on_failure="continue")], 2)
        if rank.rank == 0:
            os.kill(os.getpid(), signal.SIGKILL)
        train(rank, model, [optimizer], 4)
        assert differing(comm.shrink(), model) == (
            {"norm.running_mean", "norm.running_var"} if wrap in LOCAL else set()
        )
        optimizer.close()

    run_group(3, body, killed=[0])


def test_workers_with_a_delay_share_their_buffers():
    def body(comm):
        model = Model(comm.rank)
        with pycoll.PSOptimizer(sgd(model), model.named_parameters(), comm, delay=1) as optimizer:
            train(comm, model, [optimizer], 3)
            assert not differing(comm, model) & dict(model.named_buffers()).keys()

    run_group(2, body)


def test_the_statistics_of_distant_workers_travel_beside_the_pull(tmp_path):
    def body(near):
        def wait_for_broadcast_first(pending):
            until(lambda: optimizer._worker_comm.stats()["operations"] > before)
            return wait(pending)

        comm, wait = regrouped(near, tmp_path, nodes="01"), Pending.wait
        model = Model(comm.rank, first=99)
        with pycoll.PSOptimizer(sgd(model), model.named_parameters(), comm) as optimizer:
            train(comm, model, [optimizer], 1)
            before = optimizer._worker_comm.stats()["operations"]
            with mock.patch.object(Pending, "wait", wait_for_broadcast_first):
                train(comm, model, [optimizer], 1)
            assert not differing(comm, model)

    run_group(2, body)


def test_workers_that_survive_failures_refuse_a_buffer_that_training_changes_and_reads():
    def body(comm):
        model = Model(comm.rank, first=99)
        with pycoll.PSOptimizer(sgd(model), model.named_parameters(), comm, on_failure="continue") as optimizer:
            model.load_state_dict(Model(2).state_dict())
            train(comm, model, [optimizer], 3)
        model = Model(comm.rank)
        optimizer = pycoll.PSOptimizer(sgd(model), model.named_parameters(), comm, on_failure="continue")
        with optimizer, pytest.raises(pycoll.InvalidArgument, match=r"'center\.mean'.* use DistributedOptimizer"):
            train(comm, model, [optimizer], 2)

    run_group(2, body)


def test_workers_of_a_synchronous_server_train_with_the_first_ones_buffers():
    def body(comm):
        wanted, model = Model(comm.rank), Model(comm.rank)
        train(comm, wanted, [DistributedOptimizer(sgd(wanted), None, comm)], 4)
        with pycoll.PSOptimizer(sgd(model), model.named_parameters(), comm) as optimizer:
            train(comm, model, [optimizer], 4)
            torch.testing.assert_close(model.state_dict(), wanted.state_dict())
        late = Model(comm.rank, first=2)
        with pycoll.PSOptimizer(sgd(late), late.named_parameters(), comm) as optimizer:
            train(comm, late, [optimizer], 32)
            assert "center.mean" not in differing(comm, late)

    run_group(2, body)
