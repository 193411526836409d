"""codec="auto": training survives each change of its choice."""

import copy
import logging
import os
import signal
import warnings

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("torch._dynamo")  # Optimizers import it, which each forked rank would do anew.
import torch.distributed as dist  # noqa: E402
from support.launch import (  # noqa: E402
    run_group,
)
from torch import nn  # noqa: E402

import pycoll  # noqa: E402
import pycoll.torch  # noqa: E402
from pycoll import loopback  # noqa: E402
from pycoll.training.gradients.auto import auto_codec  # noqa: E402
from pycoll.training.gradients.auto.candidates import AVERAGING, CHOICES  # noqa: E402

NONE, INT8, INT4, RESET = CHOICES[:4]
ANY = {"codec": "auto", "error_reset": True}  # It allows every choice.


def test_stored_places_of_choices_stay():
    assert [each.codec for each in CHOICES[:8]] == [
        "none",
        "int8",
        "int4",
        "int4",
        "tiles:0.12",
        "tiles:0.06",
        "tiles:0.03",
        "tiles:0.015",
    ]


def make(comm, **options):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(32, 64), nn.Tanh(), nn.Linear(64, 32))
    inner = torch.optim.AdamW(model.parameters(), 0.01)
    return model, pycoll.DistributedOptimizer(inner, model.named_parameters(), comm, **options)


def train(rank, model, optimizer, steps):
    for step in steps:
        x = torch.randn(16, 32, generator=torch.Generator().manual_seed(10 * step + rank))
        optimizer.zero_grad()
        (loss := (model(x) - x).square().mean()).backward()
        optimizer.step()
    return float(loss.detach())


def weights(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def follow(choices):
    """The real measurements are made, but the decisions are these: a list whose last entry the test sets."""
    auto_codec.choose = lambda link, step, work, present: (
        choices[-1] if work.allows_error_reset or not choices[-1].error_reset else INT4
    )


class Lines(logging.Handler):
    def __init__(self):
        super().__init__()
        self.lines = []
        logging.getLogger("pycoll").addHandler(self)

    def emit(self, record):
        self.lines.append(record.getMessage())


@pytest.mark.parametrize("error_reset", [False, True])
def test_in_shared_memory_it_is_the_dense_optimizer(error_reset):
    def body(comm):
        (model, optimizer), (plain, dense) = make(comm, codec="auto", error_reset=error_reset), make(comm)
        train(comm.rank, model, optimizer, range(5)), train(comm.rank, plain, dense, range(5))
        assert torch.equal(weights(model), weights(plain))
        assert optimizer.stats()["operations"] == dense.stats()["operations"]

    run_group(2, body, transport="shm")


def test_every_change_keeps_one_model_that_goes_on_learning():
    def body(comm):
        warnings.simplefilter("error")
        torch._C._set_deterministic_algorithms(True)  # Memory that was never written then holds NaN.
        follow(choices := [NONE])
        (model, optimizer), (plain, dense), log = make(comm, **ANY), make(comm), Lines()
        course = [NONE, RESET, CHOICES[4], INT8, RESET, AVERAGING[-1], INT4, NONE]
        for i, choice in enumerate(course):
            choices.append(choice)
            loss = train(comm.rank, model, optimizer, range(16 * i, 16 * i + 16))
            wanted = train(comm.rank, plain, dense, range(16 * i, 16 * i + 16))
            assert torch.equal(*comm.allgather_object(weights(model)))
            assert i or torch.equal(weights(model), weights(plain))
        assert loss < 2 * wanted < 0.1  # It was 1 at first.
        named = [line.split("trains with ")[1].split(", since")[0] for line in log.lines if "trains with" in line]
        assert named == [str(choice) for choice in course if comm.rank == 0]

    run_group(2, body, transport="tcp")


@pytest.mark.parametrize("choice", [INT8, AVERAGING[-1], RESET], ids=str)
def test_a_checkpoint_keeps_the_choice_and_the_logged_arguments_repeat_it(choice):
    def body(comm):
        follow([choice])
        model, optimizer = make(comm, **ANY)
        train(comm.rank, model, optimizer, range(9))
        runs = [make(comm, **ANY), make(comm, codec="auto"), make(comm, **eval(f"dict({choice})"))]
        for again, resumed in runs:
            again.load_state_dict(model.state_dict())
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", ".*drops the saved residuals")  # They are those of int4, all zero.
                resumed.load_state_dict(copy.deepcopy(optimizer.state_dict()))
        for each in (model, optimizer), *runs:
            train(comm.rank, *each, range(9, 20))
            assert torch.equal(weights(each[0]), weights(model))

    run_group(2, body, transport="tcp")


@pytest.mark.parametrize("loads", ["on all ranks", "on rank 1"])
def test_error_reset_of_a_checkpoint_goes_on_with_one_warning_and_does_not_come_back(loads):
    def body(comm):
        follow(choices := [RESET])
        model, optimizer = make(comm, **ANY)
        train(comm.rank, model, optimizer, range(9))
        state, log = copy.deepcopy(optimizer.state_dict()), Lines()
        model, resumed = make(comm, codec="auto")
        if loads == "on all ranks" or comm.rank == 1:
            resumed.load_state_dict(state)
        resumed.broadcast_state(1)
        train(comm.rank, model, resumed, range(16))
        assert "error_reset" in resumed.state_dict()["pycoll"]
        assert ["since the checkpoint was saved with" in line for line in log.lines] == [True] * (comm.rank == 0)
        for choice, wanted in (INT8, INT8), (RESET, INT4):
            choices.append(choice)
            train(comm.rank, model, resumed, range(8))
            assert resumed.state_dict()["pycoll"]["auto"] == {"version": 1, **wanted._asdict()}

    run_group(2, body, transport="tcp")


def test_a_checkpoint_of_error_reset_may_replace_a_step_that_was_averaging():
    def body(comm):
        follow([RESET])
        (model, optimizer), (again, resumed) = make(comm, **ANY), make(comm, **ANY)
        train(comm.rank, model, optimizer, range(9))
        again(torch.ones(32)).sum().backward()
        again.load_state_dict(model.state_dict())
        resumed.load_state_dict(copy.deepcopy(optimizer.state_dict()))
        for each in (model, optimizer), (again, resumed):
            train(comm.rank, *each, range(9, 12))
        assert torch.equal(weights(again), weights(model))

    run_group(2, body, transport="tcp")


def test_a_damaged_choice_is_refused():
    def run(comm):
        _, optimizer = make(comm, codec="auto", on_failure="continue")
        for entry, cause in ({"codec": "zip"}, "'pycoll.auto.codec' is 'zip'"), ({"version": 2}, "version 2"):
            state = optimizer.state_dict()
            state["pycoll"]["auto"] |= entry
            with pytest.raises(pycoll.InvalidArgument, match=cause):
                optimizer.load_state_dict(state)

    loopback.run(1, run, timeout=60)


@pytest.mark.parametrize("fatal", [7, 9], ids=["before a decision", "under error reset"])
@pytest.mark.extended
def test_survivors_decide_alike(fatal):
    def body(comm):
        warnings.simplefilter("error")
        follow(choices := [RESET])
        model, optimizer = make(comm, **ANY, on_failure="continue")
        for step in range(70):
            choices.append(RESET if step < 12 else INT8)
            if (comm.rank, step) == (0, fatal):
                os.kill(os.getpid(), signal.SIGKILL)
            train(comm.rank, model, optimizer, [step])
        print("weights", optimizer.state_dict()["pycoll"]["auto"], weights(model).tolist())

    first, second = (text[text.index("weights") :] for text in run_group(3, body, transport="tcp", killed={0}))
    assert first == second and "int8" in first


@pytest.mark.parametrize("fatal", [3, 8], ids=["before a decision", "after one"])
def test_survivors_of_a_sharded_optimizer_decide_alike(fatal):
    def body(comm):
        follow(choices := [INT8])
        model = nn.Linear(32, 32)
        inner = torch.optim.AdamW(model.parameters())
        optimizer = pycoll.ShardedOptimizer(inner, comm=comm, codec="auto", on_failure="continue")
        for step in range(17):
            choices.append(INT8 if step < 9 else INT4)
            if (comm.rank, step) == (0, fatal):
                os.kill(os.getpid(), signal.SIGKILL)
            train(comm.rank, model, optimizer, [step])
        print("weights", optimizer.state_dict()["pycoll"]["auto"], weights(model).tolist())

    first, second = (text[text.index("weights") :] for text in run_group(3, body, transport="tcp", killed={0}))
    assert first == second and "int4" in first


def test_the_ddp_hook_follows_the_choice_and_saves_it(tmp_path):
    def body(comm):
        os.environ.update(GLOO_SOCKET_IFNAME="lo", PYCOLL_TRANSPORT="tcp")
        dist.init_process_group("gloo", f"file://{tmp_path}/store", rank=comm.rank, world_size=2)
        follow(choices := [NONE])
        model = nn.parallel.DistributedDataParallel(nn.Linear(32, 32).requires_grad_())
        state, other = (pycoll.torch.state("auto", named_parameters=model.named_parameters()) for _ in range(2))
        model.register_comm_hook(state, pycoll.torch.compress_hook)
        optimizer, sent = torch.optim.SGD(model.parameters(), 0.1), []
        for choice in NONE, INT8, RESET:
            choices.append(choice)
            train(comm.rank, model, optimizer, range(12))
            before = state.stats()["wire_bytes"]
            train(comm.rank, model, optimizer, range(4))
            sent.append(state.stats()["wire_bytes"] - before)
        assert sent[0] > 2.5 * sent[1] > 3 * sent[2] and torch.equal(*comm.allgather_object(weights(model)))
        other.load_state_dict(state.state_dict())
        assert other.state_dict()["auto"]["codec"] == "int4"
        dist.destroy_process_group()

    run_group(2, body)
