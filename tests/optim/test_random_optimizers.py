"""DistributedOptimizer leaves the global generators alone, and keeps the replicas of an optimizer that draws equal."""

import os
import random
import signal
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy
from unittest import mock

import numpy as np
import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("torch._dynamo")  # Optimizers import it, which each forked rank would do anew.
from support.launch import (  # noqa: E402
    run_group,
)

from pycoll import DistributedOptimizer  # noqa: E402
from pycoll.elastic.random_state import RandomState  # noqa: E402
from pycoll.optim.checks import shared_random  # noqa: E402

GENERATORS = RandomState()
DRAWS = {"torch": lambda: float(torch.rand(())), "numpy": np.random.randn, "random": lambda: random.gauss(0, 1)}


class Custom(torch.optim.SGD):
    def __init__(self, parameters, extra):
        super().__init__(parameters, lr=0.01, momentum=0.5)
        self.extra = extra

    @torch.no_grad()
    def step(self):
        super().step()
        weight = self.param_groups[0]["params"][0]
        state = self.state[weight]
        state["step"] = state.get("step", 0) + 1
        self.extra(weight, state)


def noise(draw):
    return lambda weight, _: weight.add_(0.01 * draw())


def rarely(weight, state):
    if state["step"] % 2 == 0 and torch.rand(()) < 0.7:
        weight.add_(torch.randn_like(weight), alpha=0.01)


def for_later(weight, state):
    weight.add_(state.get("offset", 0))
    if state["step"] % 3 == 0:
        state["offset"] = 0.01 * random.random()


def shuffle(_, state):
    state["momentum_buffer"] = state["momentum_buffer"][torch.randperm(64)]


class Run:
    def __init__(self, comm, extra, seed, **options):
        GENERATORS.seed(seed)
        self.weight, self.rank = torch.nn.Parameter(torch.linspace(0, 1, 64)), comm.rank
        self.optimizer = DistributedOptimizer(Custom([self.weight], extra), comm=comm, **options)

    def train(self, steps, data=lambda: torch.randn(64)):
        for _ in range(steps):
            self.optimizer.zero_grad()
            (self.weight - data() - self.rank).square().sum().backward()
            self.optimizer.step()
        return self.weight.tolist(), self.optimizer.state[self.weight]["momentum_buffer"].tolist()


@pytest.mark.extended
def test_replicas_stay_equal_and_resume_exactly():
    def body(comm):
        for extra in (*map(noise, DRAWS.values()), rarely, for_later, shuffle):
            run = Run(comm, extra, comm.rank)
            with mock.patch.object(shared_random.log, "warning") as warning:
                for step in range(7):
                    assert comm.allgather_object(result := run.train(1)) == [result] * comm.size
                    if step == 2:
                        saved = deepcopy((run.weight.data, run.optimizer.state_dict(), GENERATORS.state_dict()))
            assert warning.call_count == (comm.rank == 0)
            run = Run(comm, extra, 99)
            run.weight.data.copy_(saved[0])
            run.optimizer.load_state_dict(saved[1])
            GENERATORS.load_state_dict(saved[2])
            assert run.train(4) == result

    run_group(4, body)


def test_a_thread_that_draws_during_a_step_gets_the_numbers_of_its_seed():
    def check(comm, loads, optimizer_draws):
        def extra(weight, _):
            drawn.append(loader.submit(loads).result())
            weight.add_(optimizer_draws())

        drawn = []
        with ThreadPoolExecutor(1) as loader:
            result = Run(comm, extra, comm.rank).train(3, data=float)
        GENERATORS.seed(comm.rank)
        assert drawn == [loads() for _ in range(3)] and comm.allgather_object(result) == [result] * comm.size

    def body(comm):
        for loads in DRAWS.values():
            for draws in (float, *(each for each in DRAWS.values() if each is not loads)):
                check(comm, loads, draws)

    run_group(4, body)


def test_one_seed_gives_the_numbers_of_a_plain_optimizer_without_a_broadcast():
    def body(comm):
        def extra(weight, _):
            drawn.extend(draw() for draw in DRAWS.values())
            weight.add_(sum(drawn))

        drawn = []
        with mock.patch.object(shared_random.log, "warning", side_effect=AssertionError):
            Run(comm, extra, 5).train(3, data=float)
        GENERATORS.seed(5)
        assert drawn == [draw() for _ in range(3) for draw in DRAWS.values()]

    run_group(4, body)


def test_weights_are_not_read_unless_all_ranks_draw():
    def body(comm):
        with mock.patch.object(shared_random, "block_digest", side_effect=AssertionError):
            Run(comm, lambda *_: comm.rank % 2 and random.random(), comm.rank).train(3)

    run_group(4, body)


def test_a_digest_depends_on_values_and_not_on_layouts():
    x = torch.arange(6.0)
    views = [x[1::9], x[2], x[:0], x, x.view(2, 3).T, x.bfloat16(), x * 1j, (x * 1j).conj()]
    digests = [shared_random._digest(view) for view in views]
    assert digests == [shared_random._digest(torch.tensor(view.tolist(), dtype=view.dtype)) for view in views]
    assert len(set(digests)) == len(views)


def test_survivors_stay_equal_if_rank_0_dies_in_its_step(tmp_path):
    def body(comm):
        def extra(weight, state):
            weight.add_(random.random())
            if state["step"] == 2 and comm.rank == 0:
                os.kill(os.getpid(), signal.SIGKILL)

        run = Run(comm, extra, comm.rank, on_failure="continue")
        (tmp_path / str(comm.rank)).write_text(repr((run.train(2), run.train(1))))

    run_group(4, body, killed={0})
    assert len({(tmp_path / rank).read_text() for rank in "123"}) == 1
