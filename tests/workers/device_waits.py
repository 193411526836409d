"""Steps in which the host does not wait for the GPU, and edits of weights that they must notice all the same."""

import copy
from contextlib import nullcontext
from functools import partial
from unittest import mock

import cuda_stand_in
import torch
from support.cases import RANK, Cases, comm
from support.host_waits import HostWaits
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

import pycoll
from pycoll.training.gradients import zero_weights

CASES = Cases()
case = CASES.add
WIDTH = 64
LOW_RANK = partial(pycoll.DistributedOptimizer, codec="lowrank:0.5", bucket_bytes=4 * WIDTH * WIDTH)
LOCAL_KINDS = (
    partial(pycoll.SparseLoCo, sync_every=4),
    partial(pycoll.DiLoCo, sync_every=4, codec="sign"),
    partial(pycoll.SparseLoCo, sync_every=4, fragments=2, delay=1),
)


def numbers(seed, *shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


class Training:
    def __init__(self, wrap, device="cuda", inner=torch.optim.SGD, layers=2):
        torch.manual_seed(0)
        self.net = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(layers))).to(device)
        self.weight, self.device, self.steps = self.net[0].weight, device, 0
        self.optimizer = wrap(inner(self.net.parameters(), lr=0.01), self.net.named_parameters())

    def step(self, around=None, scale=1.0):
        self.steps += 1
        x = numbers(2 * self.steps + RANK, 4, WIDTH).to(self.device)
        with around or nullcontext():
            self.optimizer.zero_grad()
            (scale * self.net(x).square().mean()).backward()
            self.optimizer.clip_grad_norm_(1.0)
            self.optimizer.step()

    def run(self, steps, scale=1.0):
        for _ in range(steps):
            self.step(scale=scale)
        return self

    def waits(self):
        self.step(waits := HostWaits())
        return waits.found

    def weights(self):
        return torch.cat([each.detach().cpu().flatten() for each in self.net.parameters()])

    def finish(self):
        """Returns the weights, which all ranks must have."""
        if not isinstance(self.optimizer, pycoll.DistributedOptimizer):
            self.optimizer.synchronize()
        self.optimizer.close()
        weights = self.weights()
        assert all(weights.equal(each) for each in comm.allgather_object(weights))
        return weights


@case
def every_kind_of_wait_is_counted():
    x = torch.ones(3, device="cuda")
    calls = [x.tolist, x.cpu, x.nonzero, lambda: x.sum().item(), lambda: x[x > 0], lambda: x.equal(x)]
    calls += [torch.ones(3).cuda]
    if not cuda_stand_in.has_gpu():
        stream = torch.cuda.current_stream()
        calls += [torch.cuda.synchronize, stream.synchronize, stream.record_event().synchronize]
    for call in calls:
        with HostWaits() as waits:
            call()
        assert waits.found, call


@case
def local_steps_wait_only_where_fragments_leave_or_arrive():
    """The 36 steps include a replica check."""
    for wrap, exchanges in (
        (pycoll.SparseLoCo, {0}),
        (partial(pycoll.DiLoCo, sync_every=8, fragments=2, delay=1), {0, 1, 4, 5}),
    ):
        training = Training(wrap, inner=torch.optim.AdamW).run(1)
        for step in range(2, 38):
            waits = training.waits()
            assert not waits or step % 8 in exchanges, (step, waits)
        training.finish()


@case
def a_clamp_in_every_step_needs_no_wait_and_is_progress_as_on_the_cpu():
    for view in torch.Tensor.detach, lambda x: x.data:
        ends = []
        for device in "cpu", "cuda":
            training = Training(partial(pycoll.DiLoCo, sync_every=4), device)
            for step in range(1, 13):
                waits = training.waits()
                assert not waits or step < 3 or step % 4 == 0, (step, waits)
                view(training.weight).clamp_(-0.125, 0.125)
            ends.append(training.finish())
        torch.testing.assert_close(*ends, rtol=0, atol=1e-6)


@case
def loaded_weights_stay_at_any_step():
    for wrap in LOCAL_KINDS:
        for at in range(4, 8):
            training, loaded = Training(wrap).run(at), numbers(at, WIDTH, WIDTH)
            if RANK == 1 or at % 2:
                training.weight.data.copy_(loaded)
            training.run(9, scale=0).finish()
            assert training.weight.cpu().equal(loaded), (wrap, at)


@case
def a_load_that_torch_counts_is_noticed_at_once():
    ends = []
    for device in "cpu", "cuda":
        training = Training(partial(pycoll.DiLoCo, sync_every=4), device).run(5)
        training.net[0].load_state_dict({"weight": numbers(0, WIDTH, WIDTH) / 8, "bias": numbers(1, WIDTH)})
        ends.append(training.run(7).finish())
    torch.testing.assert_close(*ends, rtol=0, atol=1e-5)


@case
def a_run_resumes_exactly_with_a_load_that_is_not_noticed_yet():
    for saved_after in 0, 1:
        first, resumed = Training(LOCAL_KINDS[0]).run(5), Training(LOCAL_KINDS[0])
        first.weight.data.neg_()
        first.run(saved_after)
        resumed.net.load_state_dict(first.net.state_dict())
        resumed.optimizer.load_state_dict(copy.deepcopy(first.optimizer.state_dict()))
        resumed.steps = first.steps
        assert first.run(8).finish().equal(resumed.run(8).finish())


class Operations(TorchDispatchMode):
    """A foreach operation counts once."""

    count = 0

    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        self.count += operation.namespace == "aten" and not (operation.is_view or "empty" in operation.__name__)
        return operation(*args, **(kwargs or {}))


@case
def a_round_of_sparseloco_takes_no_more_operations_for_more_layers():
    counts = []
    for layers in 2, 6:
        training = Training(LOCAL_KINDS[0], inner=partial(torch.optim.SGD, foreach=True), layers=layers).run(4)
        for i, parameter in enumerate(training.net.parameters()):
            parameter.grad = numbers(i, *parameter.shape).cuda()
        with mock.patch("pycoll.optim.local.update_rule._MIN_ROW_LENGTH", 2 * WIDTH), Operations() as operations:
            for _ in range(4):
                training.optimizer.step()
        counts.append(operations.count)
        training.finish()
    assert counts[0] == counts[1]


@case
def a_step_with_lowrank_does_not_wait():
    """The 34 steps include a replica check."""
    for is_pruned in False, True:
        training = Training(LOW_RANK, inner=torch.optim.AdamW)
        if is_pruned:
            prune(training, numbers(0, WIDTH, WIDTH) > 0)
        training.run(3)
        for step in range(2 if is_pruned else 34):
            assert not (waits := training.waits()), (step, waits)
        training.finish()


def prune(training, kept):
    kept = kept.cuda()
    training.weight.data.mul_(kept)
    training.weight.register_hook(lambda gradient: gradient * kept)


@case
def lowrank_keeps_weights_zero_that_are_pruned_at_any_step():
    places = torch.arange(WIDTH * WIDTH).view(WIDTH, WIDTH)
    for kept in numbers(0, WIDTH, WIDTH) > 0, places != 777, places >= 3 * WIDTH:
        for at in 1, 4:
            with mock.patch.object(zero_weights, "_EXACT_COUNT", 1000):  # Matrices are counted in pieces.
                training = Training(LOW_RANK).run(at)
                prune(training, kept)
                for _ in range(4):
                    before = training.weight.detach().cpu()
                    training.step()
                    assert not training.weight.cpu()[~kept].any() and not training.weight.cpu().equal(before)
                training.finish()
