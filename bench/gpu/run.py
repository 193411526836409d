"""All steps, one after the other, until the time ends."""

import argparse
import os
import sys
import time

import cuda_stand_in
from harness import ROOT
from harness.machine import describe

from .mps import Mps
from .process import run
from .report import STAND_IN, Outcome, Report
from .steps import BELIEFS, BELIEFS_BY_MPS, BUILD, ENVIRONMENT, MEET, STEPS, Place, Step

COMMIT = ROOT / "COMMIT"  # of an archive that `make gpu-package` made, which has no history


class Run:
    """arguments: those of __main__.py. Raises ValueError for a stand-in's figures among those of GPUs."""

    def __init__(self, arguments: argparse.Namespace) -> None:
        self._arguments = arguments
        self._steps = [each for each in STEPS if self._is_chosen(each)]
        environment = {"device": STAND_IN if arguments.stand_in else "a GPU", **describe()}
        if COMMIT.exists():
            environment |= {"commit": COMMIT.read_text().strip(), "changed": False}
        path = arguments.results.resolve() / f"{str(environment['time'])[:10]}-gpu"
        self.report = Report(path, environment, {"seconds": arguments.seconds, "tiny": arguments.stand_in})
        self._logs = ROOT / "out" / "gpu"
        self._logs.mkdir(parents=True, exist_ok=True)
        self._mps = Mps()
        given = cuda_stand_in.environment({"seed": 0})["PYTHONPATH"] if arguments.stand_in else str(ROOT / "tests")
        self._variables = {"PYTHONPATH": f"{ROOT / 'bench'}{os.pathsep}{given}", "STAND_IN_SEED": "0"}

    def go(self, deadline: float) -> None:
        """deadline: of time.monotonic()."""
        self._deadline = deadline
        python, own = self._arguments.python, Place(sys.executable, self._arguments.stand_in)
        if not own.tiny:  # Beliefs need no build, which may fail. A stand-in is made by the build.
            self._check_beliefs(own)
        if not python:
            built = self._do(BUILD, own)
            if built.state != "done":
                return
            python = ENVIRONMENT / "bin" / "python"
        if own.tiny:
            self._check_beliefs(own)
        place = Place(str(python), tiny=self._arguments.stand_in)
        try:
            self._begin_sharing(place)
            for step in self._steps:
                self._do(step, place)
        finally:
            self._mps.stop()

    def _is_chosen(self, step: Step) -> bool:
        return not self._arguments.steps or step.name in self._arguments.steps.split(",")

    def _check_beliefs(self, place: Place) -> None:
        """Under MPS they have a service that no later step uses: they kill one of its clients."""
        if not self._is_chosen(BELIEFS):
            return
        self._do(BELIEFS, place)
        try:
            if why := "" if place.tiny else self._mps.start():
                self.report.outcomes.append(Outcome(BELIEFS_BY_MPS.name, "skipped", why))
            else:
                self._do(BELIEFS_BY_MPS, place)
        finally:
            self._mps.stop()

    def _begin_sharing(self, place: Place) -> None:
        """Lets two ranks meet on the GPU, by MPS where that works."""
        if self._arguments.stand_in:
            self._do(MEET, place)
            return
        why = self._mps.start()
        if not why and self._do(MEET, place).state != "done":
            why = f"by MPS ranks did not meet: {self.report.outcomes.pop().why}"
            self._mps.stop()
        self.report.environment["ranks_on_one_gpu"] = f"no MPS of this run ({why})" if why else "by an MPS of this run"
        if why:
            self._do(MEET, place)

    def _do(self, step: Step, place: Place) -> Outcome:
        outcome = Outcome(step.name)
        self.report.outcomes.append(outcome)
        left = self._deadline - time.monotonic()
        if left < 1:
            outcome.state, outcome.why = "skipped", "no time was left"
        else:
            log = self._logs / f"{step.name.replace(' ', '-')}.log"
            variables = self._variables | (self._mps.variables if step.shares else {})
            seconds = step.seconds * place.slowness
            run(outcome, step.command(place), variables, min(seconds, left), log, self._hear)
        self.report.save()
        print(f"{step.name}: {outcome.state} after {outcome.seconds:g} s {outcome.why}".rstrip(), flush=True)
        return outcome

    def _hear(self, facts: dict[str, object]) -> None:
        self.report.environment |= facts
        self.report.save()
