"""What a parameter server leaves in each rank's model, and whose schedule holds. test_saved_model.py has the table."""

import copy
import logging.handlers
import os
import sys
import time
import tracemalloc
import warnings
from contextlib import nullcontext

import pytest
from support.launch import run_command, run_group
from support.waiting import Flags

torch = pytest.importorskip("torch")
pytest.importorskip("torch._dynamo")  # Optimizers import it, which each forked rank would do anew.

import pycoll  # noqa: E402
from pycoll.parameter_server import final_model  # noqa: E402


def serve(comm, kind=pycoll.ParameterServer, shape=(8, 4), **options):
    named = {name: torch.nn.Parameter(torch.zeros(shape)) for name in ("weight", "table")}
    return *named.values(), kind(torch.optim.SGD(named.values(), 1.0), named.items(), comm, **options)


def push(server, times=1, shape=(8, 4)):
    for _ in range(times):
        server.push(dict.fromkeys(("weight", "table"), -torch.ones(shape)))


def log_lines():
    logging.getLogger("pycoll").addHandler(handler := logging.handlers.BufferingHandler(100))
    handler.setLevel(logging.WARNING)
    return lambda: "\n".join(record.getMessage() for record in handler.buffer)


@pytest.mark.extended
def test_rank_0_waits_beyond_the_timeout_for_a_straggler_that_pushes(monkeypatch):
    monkeypatch.setattr(final_model, "_LEAST_WAIT_SECONDS", 0.1)

    def body(comm):
        comm.timeout = 2
        weight, _, server = serve(comm, mode="async", servers=[1], workers=[0, 2])
        with server:
            if comm.rank == 1:
                server.serve()
            for _ in range(60 * (comm.rank == 2)):
                push(server)
                time.sleep(0.05)
            server.close(wait=True)
        assert (weight == (60 if comm.rank == 0 else 0)).all()

    run_group(3, body)


@pytest.mark.extended
def test_rank_0_does_not_wait_for_ever_for_a_worker_that_waits_for_it():
    closed = Flags()

    def body(comm):
        comm.timeout = 4
        weight, _, server = serve(comm, mode="async", servers=[1], workers=[0, 2])
        with nullcontext() if comm.rank else pytest.raises(pycoll.Timeout, match="neither push nor close"), server:
            server.serve() if comm.rank == 1 else push(server)
            if comm.rank == 2:
                closed.wait(0)
        closed.set(comm.rank)
        assert comm.rank or (weight == 2).all()

    run_group(3, body)


@pytest.mark.parametrize("on_failure", ["raise", "continue"])
@pytest.mark.parametrize("wait", [None, False])
def test_rank_0_can_stop_the_workers_after_it_has_closed(wait, on_failure, monkeypatch, tmp_path):
    monkeypatch.setattr(final_model, "_LEAST_WAIT_SECONDS", 0.5)
    monkeypatch.setattr(final_model, "_QUIET_SECONDS", 0)

    def body(comm):
        placement, said = {"servers": [1, 3], "workers": [0, 2], "on_failure": on_failure}, log_lines()
        weight, _, optimizer = serve(comm, pycoll.PSOptimizer, mode="async", **placement)
        weight.grad = -torch.ones(8, 4)
        lacking = pytest.raises(pycoll.Timeout, match=r"workers \[2\], whose later updates .* close\(wait=False\)")
        with lacking if comm.rank == 0 and wait is None else nullcontext(), optimizer:
            optimizer.step() if optimizer.is_worker else optimizer.serve()
            while comm.rank == 2 and not (tmp_path / "stop").exists():
                optimizer.step()
                time.sleep(0.01)
            with pytest.raises(pycoll.InvalidArgument, match="got wait=30, wanted True, False or None"):
                optimizer.close(30)
            optimizer.close(wait)
        if comm.rank == 0:
            (tmp_path / "stop").touch()
            assert (weight >= 1).all()
            assert said().count("for workers [2] to close") == (wait is None)

    run_group(4, body)


def test_rank_0_waits_longer_after_a_longer_training(monkeypatch):
    monkeypatch.setattr(final_model, "_LEAST_WAIT_SECONDS", 0)

    def body(comm):
        weight, _, server = serve(comm, mode="async", servers=[1], workers=[0, 2])
        server._started_at -= 60
        with server:
            if comm.rank == 1:
                server.serve()
            for _ in range(10 * (comm.rank == 2)):
                time.sleep(0.03)
                push(server)
        assert (weight == (10 if comm.rank == 0 else 0)).all()

    run_group(3, body)


def test_a_worker_that_does_not_serve_closes_at_once():
    closed = Flags()

    def body(comm):
        weight, _, server = serve(comm, mode="async", servers=[0], workers=[0, 1])
        with server:
            if comm.rank == 0:
                closed.wait(1)
            push(server)
        closed.set(comm.rank)
        assert (weight == (0 if comm.rank else 2)).all()

    run_group(2, body)


def test_only_rank_0_gets_a_table_that_was_pulled_by_rows():
    def body(comm):
        weight, table, server = serve(comm)
        with server:
            server.pull(rows={"table": torch.tensor([1])})
            push(server)
        assert (weight == 1).all() and (table == (0 if comm.rank else 1)).all()

    run_group(2, body)


@pytest.mark.parametrize(
    "free", [lambda x: x.untyped_storage().resize_(0), lambda x: setattr(x, "data", torch.ones(0))]
)
def test_a_server_s_freed_table_stays_free_and_the_rest_comes_in_batches(free, monkeypatch):
    shape = (4096, 256)
    monkeypatch.setattr(final_model, "_BATCH_ELEMENTS", 1 << 15)

    def body(comm):
        weight, table, server = serve(comm, shape=shape, servers=[0, 1], workers=[1])
        if comm.rank == 1:
            push(server, shape=shape)
            server.close()
            return
        free(table)
        pull = final_model.FinalModel.pull
        final_model.FinalModel.pull = lambda *given: (tracemalloc.start(), pull(*given))[1]
        with server:
            server.serve()
        assert (weight == 1).all() and table.untyped_storage().nbytes() == 0
        assert tracemalloc.get_traced_memory()[1] < weight.nbytes / 4

    run_group(2, body)


@pytest.mark.parametrize("mode", ["sync", "async"])
def test_weights_that_the_script_loads_after_its_last_step_stay(mode):
    def body(comm):
        weight, table, optimizer = serve(comm, pycoll.PSOptimizer, mode=mode)
        with optimizer:
            weight.grad = table.grad = -torch.ones(8, 4)
            optimizer.step()
            weight.data.fill_(9)
        assert (weight == 9).all() and (table == (1 if mode == "sync" else 2)).all()

    run_group(2, body)


class Net(torch.nn.Module):
    """Every rank draws another frozen layer and projection, and the forward pass replaces one buffer."""

    def __init__(self, seed):
        super().__init__()
        torch.manual_seed(seed)
        self.frozen, self.norm = torch.nn.Linear(4, 4).requires_grad_(False), torch.nn.BatchNorm1d(4)
        self.register_buffer("projection", torch.randn(4, 4), persistent=False)
        self.register_buffer("seen", torch.zeros(()))

    def forward(self, x):
        self.seen = self.seen + len(x)
        return self.norm(self.frozen(x @ self.projection)).square().mean()

    def tensors(self):
        return dict([*self.named_parameters(), *self.named_buffers()])


@pytest.mark.parametrize("thaws", [False, True])
def test_a_dedicated_server_ends_with_the_whole_model_of_one_process(thaws):
    def train(net, optimizer):
        for step in range(3):
            net.frozen.requires_grad_(thaws and step > 0)
            optimizer.zero_grad()
            net(torch.randn(8, 4, generator=torch.Generator().manual_seed(step))).backward()
            optimizer.step()

    def body(comm):
        alone, net = Net(0), Net(comm.rank)
        train(alone, torch.optim.SGD(alone.parameters(), 0.1))
        trained = net if thaws else net.norm
        named = [(name, p) for name, p in net.named_parameters() if thaws or p.requires_grad]
        with pycoll.PSOptimizer(
            torch.optim.SGD(trained.parameters(), 0.1), named, comm, servers=[0], workers=[1]
        ) as ps:
            if ps.is_worker:
                train(net, ps)
            else:
                net.norm.weight.data.fill_(9)  # A script that resumes loads its checkpoint on all ranks.
                ps.serve()
        torch.testing.assert_close(net.tensors(), alone.tensors())

    run_group(2, body)


@pytest.mark.parametrize("is_named", [False, True])
def test_a_dedicated_server_ends_with_the_frozen_layers_that_a_worker_has_loaded(is_named):
    def body(comm):
        net, saved = Net(0), Net(1).state_dict()
        named = [(name, p) for name, p in net.named_parameters() if is_named or p.requires_grad]
        inner = torch.optim.SGD(net.norm.parameters(), 0.1)
        with pycoll.PSOptimizer(inner, named, comm, servers=[0], workers=[1]) as ps:
            if ps.is_worker:
                net.load_state_dict(saved)
                ps.step()
            else:
                ps.serve()
        torch.testing.assert_close(net.state_dict(), saved)

    run_group(2, body)


def test_weights_that_the_script_loads_after_its_last_step_keep_their_buffers():
    stepped = Flags()

    def body(comm):
        net = Net(0)
        best = copy.deepcopy(net.state_dict())
        with pycoll.PSOptimizer(
            torch.optim.SGD(net.parameters(), 0.1), net.named_parameters(), comm, mode="async"
        ) as ps:
            stepped.wait(*range(comm.rank))
            net(torch.randn(8, 4)).backward()
            ps.step()
            stepped.set(comm.rank)
            if comm.rank == 0:
                net.load_state_dict(best)
        if comm.rank == 0:
            torch.testing.assert_close(net.state_dict(), best)

    run_group(2, body)


@pytest.mark.parametrize("pushes_later", [False, True])
def test_rank_0_takes_no_weights_whose_buffers_it_cannot_get(pushes_later):
    """Worker 2 is still there when rank 0 closes, and worker 3 has left."""
    done = Flags()

    def body(comm):
        statistic, said = torch.full((1,), float(comm.rank)), log_lines()
        weight, _, server = serve(comm, mode="async", servers=[1], workers=[0, 2, 3], buffers=[statistic])
        order = [0, 3, 2] if pushes_later else [0, 2, 3]
        with server:
            if comm.rank == 1:
                return server.serve()
            done.wait(*order[: order.index(comm.rank)])
            server.push_pull(dict.fromkeys(("weight", "table"), -torch.ones(8, 4)))
            if comm.rank == 3:
                server.close()
            done.set(comm.rank)
            done.wait(*([2, 3] if comm.rank == 0 else [1]))
            server.close(wait=False)
            done.set(1)
        if comm.rank == 0:
            assert (weight[0, 0], statistic) == ((1, 0) if pushes_later else (3, 3))
            assert ("keeps the model of its last pull" in said()) == pushes_later
        return None

    run_group(4, body)


@pytest.mark.parametrize("closes", [True, False])
def test_a_finished_schedule_gives_way_or_is_reported(closes):
    reached = Flags()

    def body(comm):
        weight, _, optimizer = serve(comm, pycoll.PSOptimizer, mode="async", servers=[0], workers=[1, 2])
        weight.grad = -torch.ones(8, 4)
        with warnings.catch_warnings(record=True) as said, optimizer:
            warnings.simplefilter("always")
            optimizer.param_groups[0]["lr"] = [0, 0, 0.5][comm.rank]
            if comm.rank == 0:
                optimizer.serve()
                assert (weight == 6 * closes).all()
            elif comm.rank == 1:
                optimizer.step()
                if closes:
                    optimizer.close()
                reached.set(1)
                reached.wait(2)
            else:
                reached.wait(1)
                for _ in range(12):
                    optimizer.step()
                reached.set(2)
                assert sum("but servers apply 0 " in str(each.message) for each in said) == (not closes)

    run_group(3, body)


def test_a_fork_cannot_use_it_and_ends_without_closing_it():
    forked = Flags()

    def body(comm):
        weight, _, server = serve(comm, mode="sync")
        with server:
            if comm.rank == 1:
                forked.wait(0)
            pending = server.push_pull({"weight": -torch.ones(8, 4)}, wait=False)
            if comm.rank == 0:
                if not (child := os.fork()):
                    code = 1
                    try:
                        for use in (pending.wait, pending.done, server.pull):
                            with pytest.raises(pycoll.Error, match="a fork of a rank is not a rank"):
                                use()
                        lines = log_lines()
                        server._close_at_exit()
                        code = len(lines())
                    finally:
                        os._exit(bool(code))
                assert os.waitpid(child, 0)[1] == 0
                forked.set(0)
            pending.wait()
        assert (weight == 1).all()

    run_group(2, body)


# Each way to end is a fork, so that torch is imported once.
UNCLOSED = """
import multiprocessing, os, sys, threading, time
import torch, torch._dynamo, pycoll

class Stepper(torch.optim.SGD):
    def step(self):
        if not threading.current_thread().name.startswith("ParameterServer"):
            return
        if "fails" in way:
            raise ValueError("the gradient is damaged")
        if way == "raises":
            steps.set()
            threading.main_thread().join(60)
            for _ in range(100):
                torch.ones(100, 100).sum()
                time.sleep(0.001)
        open(f"{way} has stepped", "w").close()

def train():
    weight = torch.nn.Parameter(torch.ones(4))
    server = pycoll.ParameterServer(Stepper([weight], 1.0), [("weight", weight)])
    pending = server.push({"weight": torch.ones(4)}, wait=False)
    if "handled" in way:
        try:
            pending.wait()
        except ValueError:
            pass

steps = threading.Event()
for way in ("works", "fails", "fails, handled", "raises"):
    if not (child := os.fork()):
        train()
        if way == "raises":
            steps.wait(60)
            raise ValueError("the next batch is damaged")
        sys.exit()
    print(way, os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)
for way in ("child works", "child fails"):
    child = multiprocessing.get_context("fork").Process(target=train)
    child.start()
    child.join()
    print(way, child.exitcode, flush=True)
"""


@pytest.mark.slow
@pytest.mark.cold  # It tests how Python itself ends.
def test_one_that_is_open_at_exit_ends_as_a_with_block_would(tmp_path):
    done = run_command([sys.executable, "-c", UNCLOSED], 300, cwd=tmp_path)
    ends = ["works 0", "fails 1", "fails, handled 0", "raises 1", "child works 0", "child fails 1"]
    assert done.stdout.splitlines() == ends, done
    assert all((tmp_path / f"{way} has stepped").exists() for way in ("works", "raises", "child works")), done
