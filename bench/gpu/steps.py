"""The steps of `make gpu`, what matters most first: the time may end at any of them."""

import math
from collections.abc import Callable
from dataclasses import dataclass

from harness import ROOT
from harness.machine import cores

ENVIRONMENT = ROOT / ".venv-gpu"
MOST_SLOWNESS = 4
TEST_SECONDS = 90  # This is the timeout of one test on eight cores or more.


def seconds_for_all() -> float:
    """8 minutes from 16 cores on, and 64 on two: the build takes the longest."""
    return 480 * max(1, 16 / len(cores()))


@dataclass(frozen=True)
class Place:
    """Where steps run. tiny: with sizes that say nothing about speed."""

    python: str  # of the environment that has pycoll
    tiny: bool = False

    @property
    def slowness(self) -> float:
        """What time limits are multiplied by: for a stand-in on a machine that has other work, or for few cores."""
        return MOST_SLOWNESS if self.tiny else min(MOST_SLOWNESS, max(1, 8 / len(cores())))

    def module(self, name: str, *arguments: str) -> list[str]:
        return [self.python, "-m", f"gpu.{name}", *arguments, *(["--tiny"] if self.tiny else [])]

    def ranks(self, n: int, name: str, *arguments: str) -> list[str]:
        return [self.python, "-m", "pycoll.cli", "run", "-n", str(n), "-m", *self.module(name, *arguments)[2:]]


@dataclass(frozen=True)
class Step:
    """seconds: at most. shares: its processes share a GPU by MPS."""

    name: str
    command: Callable[[Place], list[str]]
    seconds: float
    shares: bool = True


def tests(*arguments: str) -> Callable[[Place], list[str]]:
    return lambda place: [
        *(place.python, "-m", "gpu.run_tests", f"--timeout={TEST_SECONDS * place.slowness:g}", *arguments),
        *(["tests/device/test_cuda_reduce.py"] if place.tiny else []),
    ]


def beliefs(seconds: int, *arguments: str) -> Callable[[Place], list[str]]:
    """seconds: after which no experiment begins on a GPU. The step has time for the last one to hang."""
    return lambda place: [
        *(place.python, "-m", "gpu.beliefs", *arguments),
        *([] if place.tiny else ["--seconds", str(seconds * place.slowness)]),
    ]


BELIEFS = Step("beliefs", beliefs(35), 50, shares=False)
BELIEFS_BY_MPS = Step("beliefs under MPS", beliefs(8, "--by-mps"), 20)
# It may take all the time that is left, since no later step runs without it.
BUILD = Step("build", lambda place: [place.python, "-m", "gpu.build", str(ENVIRONMENT)], math.inf)
MEET = Step("device", lambda place: place.ranks(2, "device"), 40)
STEPS = [
    Step("quick tests", tests("-m", "gpu and quick"), 60),
    Step("kernels", lambda place: place.module("kernels"), 90, shares=False),
    Step("GPT-2", lambda place: place.module("gpt2.main", "--cost"), 120),
    Step("2 ranks over MPI", lambda place: place.ranks(2, "over_mpi"), 60),
    Step("4 ranks over MPI", lambda place: place.ranks(4, "over_mpi"), 60),
    Step("2 ranks", lambda place: place.ranks(2, "collectives"), 45),
    Step("4 ranks", lambda place: place.ranks(4, "collectives"), 45),
    Step("beside others", lambda place: place.ranks(2, "peers"), 60),
    Step("staging", lambda place: place.ranks(2, "staging"), 30),
    Step("memcheck", lambda place: place.module("sanitizer", "memcheck"), 60, shares=False),
    Step("racecheck", lambda place: place.module("sanitizer", "racecheck"), 60, shares=False),
    Step("tests", tests("-m", "gpu"), math.inf),  # They are last, so they may take the time that is left.
]
