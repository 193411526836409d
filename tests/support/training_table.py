"""The cells of test_training_table.py: a small model trained by one optimizer, codec and precision in three loops."""

import contextlib
import io
from functools import partial

import torch

import pycoll
import pycoll.torch
from pycoll.gossip import GossipOptimizer

CODECS = {
    "dense": None,
    "Identity": pycoll.codec.Identity(),
    "Cast": pycoll.Cast("bf16"),
    "Int8": pycoll.Int8(rounding="stochastic"),
    "Int4": pycoll.Int4(),
    "Int2": pycoll.Int2(),
    "Elias": pycoll.Elias(),
    "Elias 1.5": pycoll.Elias(1.5),
    "Fp8": pycoll.Fp8(),
    "Sign": pycoll.Sign(),
    "TopK": pycoll.TopK(0.25),
    "TileTopK": pycoll.TileTopK(0.25, tile=256),
    "RandomK": pycoll.RandomK(0.5),
    "Chain": pycoll.codec.Chain(pycoll.TopK(0.25), pycoll.Int8()),
    "SharedScale": pycoll.SharedScale(8),
    "PowerSGD": pycoll.PowerSGD(2),
    "lowrank": pycoll.PowerSGD(bits=0.5),
}
OPTIMIZERS = {
    "Distributed": pycoll.DistributedOptimizer,
    "Sharded": pycoll.ShardedOptimizer,
    "LocalSGD": partial(pycoll.LocalSGD, sync_every=2),
    "DiLoCo": partial(pycoll.DiLoCo, sync_every=2),
    "hook": None,
    "Gossip": GossipOptimizer,
    "PS": pycoll.PSOptimizer,
}
PRECISIONS = ["float32", "bfloat16", "float16"]
STEPS, SAVED, OVERFLOWS = 6, 3, (1, 4)  # the checkpoint is taken within a round, between two overflows
NORM = 2.0


def batch(seed, dtype):
    """The targets have a rank of 2 and a mean of zero, so that few steps suffice, and biases do not."""
    x = torch.randn(32, 16, generator=torch.Generator().manual_seed(seed))
    return x.to(dtype), x[:, :2].repeat(1, 8)


class Run:
    """A model with all that trains it."""

    def __init__(self, comm, kind, codec, precision, seed=0):
        self.comm, self.kind, self.scaled = comm, kind, precision == "float16"
        self.dtype = torch.bfloat16 if precision == "bfloat16" else torch.float32
        torch.manual_seed(seed)
        # Matrices below 4 KiB would stay dense.
        layers = torch.nn.Linear(16, 128), torch.nn.Tanh(), torch.nn.Linear(128, 16, bias=False)
        if codec == "lowrank":  # These matrices are too narrow for factors.
            middle = torch.nn.Linear(128, 128, bias=False)
            torch.nn.init.eye_(middle.weight)
            layers = *layers[:2], middle, layers[2]
        self.net = self.model = torch.nn.Sequential(*layers).to(self.dtype)
        self.scaler = torch.amp.GradScaler("cpu", init_scale=256.0, growth_interval=2, enabled=self.scaled)
        self.optimizer = torch.optim.SGD(self.net.parameters(), 0.15, momentum=0.3)
        self.parts = {"net": self.net, "scaler": self.scaler}
        codec = CODECS[codec]
        if codec and kind in ("Distributed", "hook"):
            codec = pycoll.Compression(codec, intra_node=True)
        if kind == "hook":
            # One bucket in the first pass, and several after it.
            self.model = torch.nn.parallel.DistributedDataParallel(self.net, bucket_cap_mb=0.002)
            self.parts["hook"] = pycoll.torch.state(codec, named_parameters=self.net.named_parameters())
            self.model.register_comm_hook(self.parts["hook"], pycoll.torch.compress_hook)
        else:
            options = {"codec": codec} if codec else {}
            self.optimizer = OPTIMIZERS[kind](self.optimizer, self.net.named_parameters(), comm, **options)
        self.parts["optimizer"] = self.optimizer

    def __enter__(self):
        return self

    def __exit__(self, *_):
        (self.parts["hook"].communicator if self.kind == "hook" else self.optimizer).close()

    def loss(self, model, seed):
        x, y = batch(seed, self.dtype)
        with torch.autocast("cpu", torch.float16, enabled=self.scaled):
            return (model(x).float() - y).square().mean() * 8

    def held_out(self):
        with torch.no_grad():
            return float(self.loss(self.net, 0))

    def train(self, steps, passes=1, clips=False):
        no_sync = (self.model if self.kind == "hook" else self.optimizer).no_sync
        for step in steps:
            overflows = self.scaled and step in OVERFLOWS and self.comm.rank == 1
            self.optimizer.zero_grad()
            for i in range(passes):
                with no_sync() if i < passes - 1 else contextlib.nullcontext():
                    loss = self.loss(self.model, 1 + 100 * step + 10 * i + self.comm.rank) / passes
                    self.scaler.scale(loss * (1e6 if overflows and i == 0 else 1)).backward()  # too much for float16
            if clips:
                self.scaler.unscale_(self.optimizer)
                norm = torch.nn.utils.clip_grad_norm_(self.net.parameters(), NORM)
                assert step or norm > NORM, "nothing was clipped"
            scale = self.scaler.get_scale()
            self.scaler.step(self.optimizer)
            self.scaler.update()
            assert not overflows or self.scaler.get_scale() < scale, "nothing overflowed"

    def save(self):
        file = io.BytesIO()
        torch.save({name: part.state_dict() for name, part in self.parts.items()}, file)
        return file.getvalue()

    def load(self, saved):
        for name, state in torch.load(io.BytesIO(saved)).items():
            self.parts[name].load_state_dict(state)


def cells(comm, *which):
    """By loop: the share of the loss that is left, and for "resume" the parameters that differ."""
    with Run(comm, *which) as run:
        before = run.held_out()
        run.train(range(STEPS), passes=2)
        results = {"accumulation": run.held_out() / before}
    with Run(comm, *which) as whole:
        whole.train(range(SAVED), clips=True)
        saved = whole.save()
        whole.train(range(SAVED, STEPS), clips=True)
        results["clipping"] = whole.held_out() / before
        wanted = {name: tensor.clone() for name, tensor in whole.net.state_dict().items()}
    with Run(comm, *which, seed=1) as run:
        run.load(saved)
        run.train(range(SAVED, STEPS), clips=True)
        results["resume"] = run.held_out() / before
        results["differ"] = [name for name, came in run.net.state_dict().items() if not came.equal(wanted[name])]
    return results
