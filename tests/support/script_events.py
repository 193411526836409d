"""A small training script, and the things that scripts do to a model or an optimizer between steps."""

import copy
import io
from collections.abc import Callable
from dataclasses import dataclass, field

import safetensors.torch
import torch
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.tensor import DTensor, distribute_tensor

ROUND, RATE = 3, 0.05
SHAPES = {"body": (32, 64), "head": (64, 32), "bias": (8,), "frozen": (32, 64), "extra": (32, 64)}


@dataclass
class Kind:
    """A wrapper with its options, and what it promises."""

    wrap: Callable | None  # None is the plain optimizer.
    options: dict = field(default_factory=dict)
    refuses: dict = field(default_factory=dict)  # For each event that it may refuse, a pattern of the cause.
    exact: tuple = ()  # The inner optimizers with which it trains as a single process does.
    lag: int = 0  # The steps for which earlier progress may still arrive.
    skips: tuple = ()


class ScheduleFree(torch.optim.Optimizer):
    """Has the eval() and train() of the schedulefree package, and a simpler step."""

    def __init__(self, params, lr=RATE):
        super().__init__(params, {"lr": lr, "train_mode": True})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            assert group["train_mode"]
            for p in (p for p in group["params"] if p.grad is not None):
                z = self.state[p].setdefault("z", p.clone()).sub_(p.grad, alpha=2 * group["lr"])
                p.lerp_(z, group["lr"]).sub_(p.grad, alpha=group["lr"])

    def eval(self):
        self._switch(False, 1 - 1 / 0.6)

    def train(self):
        self._switch(True, 1 - 0.6)

    @torch.no_grad()
    def _switch(self, mode, weight):
        for group in self.param_groups:
            for p in group["params"]:
                if group["train_mode"] != mode and "z" in self.state[p]:
                    p.lerp_(self.state[p]["z"], weight)
            group["train_mode"] = mode


INNER = {
    "SGD": lambda params: torch.optim.SGD(params, RATE, momentum=0.5, weight_decay=0.1),
    "AdamW": lambda params: torch.optim.AdamW(params, RATE, eps=1e-3, weight_decay=0.1),
    "fused": lambda params: torch.optim.SGD(params, RATE, fused=True),
    "ScheduleFree": ScheduleFree,
}


def drawn(seed):
    generator = torch.Generator().manual_seed(seed)
    return {name: torch.randn(shape, generator=generator) for name, shape in SHAPES.items()}


TARGETS = [drawn(seed) for seed in range(7)]


class Model(nn.Module):
    def __init__(self, seed):
        super().__init__()
        for name, values in drawn(seed).items():
            self.register_parameter(name, nn.Parameter(values, requires_grad=name not in ("frozen", "extra")))

    def forward(self, batch, unused=None):
        target = TARGETS[batch % len(TARGETS)]
        used = [(name, p) for name, p in self.named_parameters() if p.requires_grad and name != unused]
        return sum(nn.functional.mse_loss(p.float(), target[name], reduction="sum") for name, p in used) / 2


class Run:
    """One rank's script. The plain optimizer trains on the batches of all ranks."""

    def __init__(self, kind, comm, inner, dtype, folder):
        self.kind, self.comm, self.folder = kind, comm, folder
        self._inner, self._dtype, self.steps, self.added = INNER[inner], dtype, 0, False
        self.seen = []  # Weights that are compared with those of the plain optimizer.
        self.build(100)

    def build(self, seed):
        wrap, options = self.kind.wrap, self.kind.options
        self.called = self.model = Model(seed).to(self._dtype)
        self.stateful = {}
        if wrap and not isinstance(wrap, type):
            self.called, self.stateful["codec"] = wrap(self.model, **options)
        named = [(name, p) for name, p in self.model.named_parameters() if name != "extra"]
        self.optimizer = self.inner = self._inner([p for _, p in named])
        if isinstance(wrap, type):
            self.optimizer = wrap(self.inner, named, self.comm, **options)
        self.stateful["optimizer"] = self.optimizer
        if self.added:
            self.optimizer.add_param_group({"params": [self.model.extra.requires_grad_()]})

    def train(self, steps, unused=None):
        ranks = [self.comm.rank] if self.kind.wrap else range(self.comm.size)
        for _ in range(steps):
            self.optimizer.zero_grad()
            (sum(self.called(2 * self.steps + rank, unused) for rank in ranks) / len(ranks)).backward()
            self.optimizer.step()
            self.steps += 1

    def weights(self):
        state = self.model.state_dict()
        return {name: p.full_tensor() if isinstance(p, DTensor) else p.clone() for name, p in state.items()}

    def other_weights(self):
        other = drawn(200 + self.steps)
        for name, p in self.model.state_dict().items():
            values = other[name].to(p.dtype)
            other[name] = distribute_tensor(values, p.device_mesh, p.placements) if isinstance(p, DTensor) else values
        return other

    def set_rate(self, rate):
        for group in self.optimizer.param_groups:
            group["lr"] = rate

    def settle(self):
        """Gives all ranks the same model."""
        if self.kind.wrap and self.kind.lag:
            (getattr(self.optimizer, "average", None) or self.optimizer.synchronize)()

    def close(self):
        for each in self.stateful.values():
            if hasattr(each, "close"):
                each.close()


def assert_same(got, wanted, what, tolerance=0.0):
    for name, values in wanted.items():
        off = float((got[name].double() - values.double()).abs().max())
        assert off <= tolerance, f"{what}: '{name}' is off by {off:.3g}"


def stays(run, names, unused=None):
    before = run.weights()
    run.train(ROUND + 1 if run.kind.lag else 2, unused)
    assert_same(run.weights(), {name: before[name] for name in names}, "weights did not stay", 1e-6)


def learns(run, name):
    before = run.weights()[name]
    run.train(run.kind.lag + 1)
    assert not torch.equal(run.weights()[name], before), f"'{name}' is not trained"


def rests(run, names=SHAPES):
    run.set_rate(0.0)
    stays(run, names)
    run.set_rate(RATE)


# These events change the course of training.


def load(run):
    run.model.load_state_dict(run.other_weights())
    rests(run)


def load_by_data_copy(run):
    for name, values in run.other_weights().items():
        run.model.get_parameter(name).data.copy_(values)
    rests(run)


def load_by_data_assignment(run):
    for name, values in run.other_weights().items():
        run.model.get_parameter(name).data = values
    rests(run)


def load_one_layer(run):
    run.model.load_state_dict({"head": run.other_weights()["head"]}, strict=False)
    rests(run, ["head"])


def load_with_assign(run):
    """The optimizer keeps the former parameters, so a plain one no longer trains the model either."""
    run.model.load_state_dict(run.other_weights(), assign=True)
    stays(run, SHAPES)


def freeze_for_a_while(run):
    run.model.body.requires_grad_(False)
    run.train(run.kind.lag)
    stays(run, ["body"])
    run.model.body.requires_grad_(True)
    learns(run, "body")


def leave_unused(run):
    run.train(run.kind.lag, unused="head")
    stays(run, ["head"], unused="head")
    learns(run, "head")


def unfreeze(run):
    run.model.frozen.requires_grad_(True)
    learns(run, "frozen")


def cast(run):
    run.model.bfloat16()
    learns(run, "body")


def change_strides(run):
    """As Module.to(memory_format=torch.channels_last) does to convolutions."""
    run.model._apply(lambda tensor: tensor.t().contiguous().t())


def edit_one_element(run):
    with torch.no_grad():
        run.model.body[17, 5] = 9.0


def change_rate(run):
    run.set_rate(RATE / 2)


def add_group(run):
    run.optimizer.add_param_group({"params": [run.model.extra.requires_grad_()]})
    run.added = True
    learns(run, "extra")


def add_group_to_inner(run):
    run.inner.add_param_group({"params": [run.model.extra.requires_grad_()]})
    learns(run, "extra")


# These events must leave no trace.


def cast_and_back(run):
    dtype = run.model.body.dtype
    run.model.double().to(dtype)


def swap_by_copy(run):
    own = copy.deepcopy(run.model.state_dict())
    run.model.load_state_dict(run.other_weights())
    run.model.load_state_dict(own)


def swap_by_data(run):
    other = run.other_weights()
    for _ in range(2):
        for name, p in run.model.named_parameters():
            p.data, other[name] = other[name], p.data


@torch.no_grad()
def evaluate(run):
    if hasattr(run.optimizer, "global_parameters"):
        with run.optimizer.global_parameters():
            assert_ranks_agree(run)
    run.called.eval()(0)
    run.called.train()
    if hasattr(run.model, "reshard"):
        run.model.reshard()


def switch_modes(run):
    run.optimizer.eval()
    run.seen.append(run.weights())
    run.optimizer.train()
    run.optimizer.train()  # Trainers call it before every step.


def train_a_copy(run):
    twin = copy.deepcopy(run.model)
    assert_same(twin.state_dict(), run.weights(), "the copy differs")
    twin(0).backward()
    torch.optim.SGD(twin.parameters(), 1.0).step()


def save_safetensors(run):
    path = run.folder / f"{run.comm.rank}.safetensors"
    safetensors.torch.save_model(run.model, path)
    safetensors.torch.load_model(run.model, path)


def resume_by_torch_save(run):
    file = io.BytesIO()
    torch.save({key: each.state_dict() for key, each in {**run.stateful, "model": run.model}.items()}, file)
    run.close()
    run.build(101)
    saved = torch.load(io.BytesIO(file.getvalue()))
    for key, each in {"model": run.model, **run.stateful}.items():
        each.load_state_dict(saved[key])


def resume_by_dcp(run):
    """That tool keeps one rank's copy of equal keys, and loads only the keys that a fresh state_dict() has."""
    model = f"model{run.comm.rank}" if run.kind.lag else "model"
    dcp.save({**run.stateful, model: run.model}, checkpoint_id=run.folder / "dcp")
    state = run.optimizer.state_dict()
    run.close()
    run.build(101)
    if state.keys() == {"state", "param_groups"} or (
        hasattr(run.optimizer, "server") and "codec" not in run.kind.options
    ):
        # A state that is the same on all ranks needs tensors to load into, as a plain optimizer's does.
        state["state"] = {i: {key: value * 0 for key, value in own.items()} for i, own in state["state"].items()}
        run.optimizer.load_state_dict(state)
    dcp.load({**run.stateful, model: run.model}, checkpoint_id=run.folder / "dcp")


def assert_ranks_agree(run):
    first, second = run.comm.allgather_object(run.weights())
    assert_same(first, second, "ranks differ, or are not finite")


LOADS = (load, load_by_data_copy, load_by_data_assignment, load_one_layer)
RESUMES = (resume_by_torch_save, resume_by_dcp)
NEUTRAL = (cast_and_back, swap_by_copy, swap_by_data, evaluate, train_a_copy, save_safetensors, *RESUMES)
ANYWHERE = (*LOADS, *NEUTRAL, freeze_for_a_while, leave_unused, change_rate, add_group)
LAST = (load_with_assign, unfreeze, cast, add_group_to_inner)  # A resumed script would not repeat these.
