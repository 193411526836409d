"""The table of front ends by training loops. A cell trains with a codec and without one, and compares the weights.

Bad batches are 10,000 times too large, so that even int8's rounding error of one would outweigh all other steps.
"""

import contextlib
import io
import math

import torch
import torch.distributed as dist
from torch import nn

import pycoll
import pycoll.torch

STEPS, BAD, SPIKE = 8, (0, 3), 1e4
# How far from the dense weights a run may end, as a share of how far these have moved. The bound lets through some of
# what a bad batch has rounded away of the other ranks' ordinary gradients. With int8 that is at most a quarter of a
# gradient, twice in six steps. With int4 it is one rank's half of the mean.
TOLERANCES = {"int8": 0.08, "int4": 0.3, "elias:2": 0.25}
# Its model is wide enough for factors, and the inputs have few directions, as the gradients of real models have.
# The tolerance is one step's error without feedback: 1.2 * 2**-3 for each of two factors at three bits.
LOW_RANK, LOW_RANK_TOLERANCE, LOW_RANK_WIDTH = "lowrank:0.5", 0.2, 128
DTYPES = {"float32": torch.float32, "bfloat16": torch.bfloat16}


class Net(nn.Module):
    def __init__(self, seed, width):
        super().__init__()
        self.up, self.down = nn.Linear(width, 128), nn.Linear(128, width)
        self.spare = nn.Linear(width, width, bias=False)
        numbers = torch.Generator().manual_seed(seed)
        for parameter in self.parameters():
            parameter.data = torch.randn(parameter.shape, generator=numbers) / 16

    def forward(self, x, uses_spare=True):
        y = self.down(self.up(x).tanh())
        return y + self.spare(x) if uses_spare else y


class Wrapper:
    """A model with all that trains it. `model` is called, and `net` has the parameters."""

    kind = pycoll.DistributedOptimizer

    def __init__(self, comm, net, codec):
        self.comm, self.net, self.model, self.parts = comm, net, net, {}
        self.optimizer = self.parts["optimizer"] = self.set_up(codec)

    def sgd(self):
        return torch.optim.SGD(self.net.parameters(), 1.0, momentum=0.5)

    def set_up(self, codec):
        return self.kind(self.sgd(), self.net.named_parameters(), self.comm, codec=codec)

    def no_sync(self):
        return self.optimizer.no_sync()

    def weights(self):
        return {name: p.detach().to("cpu", torch.float32, copy=True) for name, p in self.net.named_parameters()}

    def close(self):
        self.optimizer.close()


class Sharded(Wrapper):
    kind = pycoll.ShardedOptimizer


class Hook(Wrapper):
    group = None  # It is that of runs with a codec.

    def set_up(self, codec):
        group = self.group if codec else None
        self.model = nn.parallel.DistributedDataParallel(
            self.net, process_group=group, bucket_cap_mb=0.02, find_unused_parameters=self.net.has_unused
        )
        if codec:
            named = self.net.named_parameters()
            self.parts["hook"] = pycoll.torch.state(codec, named_parameters=named, process_group=group)
            self.model.register_comm_hook(self.parts["hook"], pycoll.torch.compress_hook)
        return self.sgd()

    def no_sync(self):
        return self.model.no_sync()

    def close(self):
        if "hook" in self.parts and self.parts["hook"].communicator:
            self.parts["hook"].communicator.close()


class Fsdp(Wrapper):
    def set_up(self, codec):
        from torch.distributed.device_mesh import init_device_mesh
        from torch.distributed.fsdp import fully_shard

        fully_shard(self.net, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
        if codec:
            self.parts["hook"] = pycoll.torch.compress_fsdp(self.net, codec, None)
        return self.sgd()

    @contextlib.contextmanager
    def no_sync(self):
        self.net.set_requires_gradient_sync(False)
        yield
        self.net.set_requires_gradient_sync(True)

    def weights(self):
        return {name: p.detach().full_tensor().float() for name, p in self.net.named_parameters()}

    def close(self):
        if "hook" in self.parts:
            self.parts["hook"].close()


FRONT_ENDS = {"wrapper": Wrapper, "sharded": Sharded, "hook": Hook, "fsdp": Fsdp}


class Training:
    """Makes the models of one run of a loop, and their losses."""

    def __init__(self, comm, front_end, codec, device, dtype, width):
        self.comm, self._front_end, self.codec, self._dtype, self._device = comm, front_end, codec, dtype, device
        self.made, self._width = [], width

    def make(self, seed=0, has_unused=False):
        net = Net(seed, self._width).to(self._device, self._dtype)
        net.has_unused = has_unused
        self.made.append(self._front_end(self.comm, net, self.codec))
        self.made[-1].first = self.made[-1].weights()
        return self.made[-1]

    def scaler(self):
        return torch.amp.GradScaler(self._device, init_scale=1000.0, growth_interval=2)

    def batch(self, step):
        x = torch.randn(32, 48, generator=torch.Generator().manual_seed(100 * step + self.comm.rank))
        if self._width == LOW_RANK_WIDTH:
            x = x[:, :8].repeat(1, self._width // 8)
        return x.to(self._device, self._dtype)

    def loss(self, run, step, factor=1.0, **options):
        """The factor is only the last rank's."""
        x = self.batch(step)
        loss = (run.model(x, **options) - x).float().square().mean()
        return loss * factor if self.comm.rank == self.comm.size - 1 else loss


def skipping(training):
    run = training.make()
    for step in range(STEPS):
        run.optimizer.zero_grad()
        training.loss(run, step, SPIKE if step in BAD else 1).backward()
        if step not in BAD:
            run.optimizer.step()
    return [run]


def clipping(training):
    run = training.make()
    for step in range(STEPS):
        run.optimizer.zero_grad()
        training.loss(run, step, SPIKE if step in BAD else 1).backward()
        norm = nn.utils.clip_grad_norm_(run.net.parameters(), 0.5)
        assert bool(norm > 5) == (step in BAD), f"the norm is {norm} in step {step}"
        run.optimizer.step()
    return [run]


def discarding(training):
    run = training.make()
    for step in range(STEPS):
        training.loss(run, STEPS + step, SPIKE).backward()
        run.optimizer.zero_grad(set_to_none=step % 2 == 0)
        training.loss(run, step).backward()
        run.optimizer.step()
        run.optimizer.zero_grad()
    return [run]


def accumulation(training):
    run = training.make()
    for step in range(STEPS):
        run.optimizer.zero_grad()
        with run.no_sync():
            (training.loss(run, STEPS + step, SPIKE if step in BAD else 1) / 2).backward()
        (training.loss(run, step) / 2).backward()
        if step not in BAD:
            run.optimizer.step()
    return [run]


def two_models(training):
    """The actor's loss also gives the critic a far larger gradient than its own, which is discarded."""
    critic, actor = training.make(0), training.make(1)
    for step in range(STEPS):
        critic.optimizer.zero_grad()
        training.loss(critic, step).backward()
        critic.optimizer.step()
        actor.optimizer.zero_grad()
        x = training.batch(STEPS + step)
        action = actor.model(x)
        action.register_hook(lambda gradient: gradient / SPIKE)
        (SPIKE * (critic.model(action) - x).float().square().mean()).backward()
        actor.optimizer.step()
    critic.optimizer.zero_grad()
    return [critic, actor]


def _scaled_steps(training, run, scaler, steps):
    for step in steps:
        run.optimizer.zero_grad()
        scaler.scale(training.loss(run, step, math.inf if step in BAD else 1)).backward()
        before = scaler.get_scale()
        scaler.step(run.optimizer)
        scaler.update()
        assert (scaler.get_scale() < before) == (step in BAD)


def loss_scaling(training):
    run = training.make()
    _scaled_steps(training, run, training.scaler(), range(STEPS))
    return [run]


def unused_parameters(training):
    """One is used by a bad batch, and then only now and then."""
    run = training.make(has_unused=True)
    for step in range(STEPS):
        run.optimizer.zero_grad()
        is_used, before = step % 3 == 0 or step == 1, run.weights()["spare.weight"]
        training.loss(run, step, SPIKE if step in BAD else 1, uses_spare=is_used).backward()
        if step not in BAD:
            run.optimizer.step()
            assert run.weights()["spare.weight"].equal(before) != is_used, f"in step {step}"
    return [run]


def resuming(training):
    """Under a loss scale that is no power of two, and that changes right before the checkpoint."""
    whole, resumed, file = training.make(), training.make(1), io.BytesIO()
    parts = [{"net": run.net, "scaler": training.scaler(), **run.parts} for run in (whole, resumed)]
    _scaled_steps(training, whole, parts[0]["scaler"], range(3))
    torch.save({name: part.state_dict() for name, part in parts[0].items()}, file)
    for name, state in torch.load(io.BytesIO(file.getvalue()), weights_only=False).items():
        parts[1][name].load_state_dict(state)
    for run, own in zip((whole, resumed), parts, strict=True):
        _scaled_steps(training, run, own["scaler"], (4, 5, 3, 6))
    if training.codec:  # Plain DDP sums in another order until it has rebuilt its buckets.
        torch.testing.assert_close(resumed.weights(), whole.weights(), rtol=0, atol=0)
    return [whole]


LOOPS = {
    loop.__name__: loop
    for loop in (skipping, clipping, discarding, accumulation, two_models, loss_scaling, unused_parameters, resuming)
}


def _moves(comm, front_end, loop, codec, *options):
    """How far each model's weights have moved."""
    training = Training(comm, front_end, codec, *options)
    runs = loop(training)
    moves = [torch.cat([(now - run.first[name]).flatten() for name, now in run.weights().items()]) for run in runs]
    for run in training.made:
        run.close()
    return moves


def check_cell(comm, front_end, loop, codecs, dtype, device="cpu"):
    """Collective. `comm` must span several hosts. codecs: some of TOLERANCES, or only LOW_RANK.

    device: of the runs with a codec. The dense one is on the CPU.
    """
    options = DTYPES[dtype], LOW_RANK_WIDTH if LOW_RANK in codecs else 48
    dense = _moves(comm, front_end, LOOPS[loop], None, "cpu", *options)
    for codec in codecs:
        cell = f"{front_end.__name__}, {loop}, {codec}, {dtype}"
        for wanted, came in zip(dense, _moves(comm, front_end, LOOPS[loop], codec, device, *options), strict=True):
            assert all(each.equal(came) for each in comm.allgather_object(came)), f"{cell}: the ranks differ"
            distance = float((came - wanted).norm() / wanted.norm())
            tolerance = LOW_RANK_TOLERANCE if codec == LOW_RANK else TOLERANCES[codec]
            assert 0 < distance < tolerance + 0.03 * (dtype == "bfloat16"), f"{cell}: {distance:.3f} from dense"
