"""The runs of each part, and the result file, which is rewritten after every run."""

import argparse
import time
from collections.abc import Sequence
from dataclasses import asdict, replace
from typing import Any

import torch
from harness.document import resume, save
from harness.hosts import Hosts

from ..figures import say
from ..supported import gpu_names
from ..targets import TARGETS
from . import summary
from .launch import UNLIMITED, Run, in_forks, under_pycoll_run
from .methods import AUTO, BF16, DENSE, LOW_RANK, ONE_BUCKET, SILENT, SPARSELOCO, powersgd, same_rank
from .train import Plan

SCHEMA = "pycoll-gpt2/1"
PARTS = ("cost", "loss", "graph breaks")
TINY = {"device": "cpu", "layers": 1, "width": 128, "length": 32, "vocabulary": 256, "warm_up": 2}
SMALL = {"layers": 2, "width": 128, "length": 128}
FEW_STEPS = 4  # DDP has rebuilt its buckets by then, and PowerSGD has begun.


class Parts:
    """options: those of main.py. A run replaces its like in the result file, and the others there are kept."""

    def __init__(self, options: argparse.Namespace, hosts: Hosts, environment: dict[str, Any]) -> None:
        self._options, self._hosts, self._begin = options, hosts, time.monotonic()
        plan = Plan(str(options.corpus.resolve()), batch=options.batch, accumulate=options.accumulate)
        self._plan = replace(plan, steps=options.steps, **(TINY if options.tiny else {}))
        self._same_rank = same_rank(self._plan)
        self._environment = environment | {"device": "CPU" if options.tiny else gpu_names(), "torch": torch.__version__}
        self._settings = asdict(replace(self._plan, corpus="")) | {"hosts": hosts.count, "links": options.links}
        self._runs: list[dict[str, Any]] = resume(options.json, SCHEMA, self._settings).get("runs", [])
        self.failures: list[str] = []

    def cost(self, methods: Sequence[str]) -> None:
        peers = [BF16, *self._powersgd(4, self._same_rank)]
        steps = (2 if self._options.tiny else 5) * summary.ROUND
        plan = replace(self._plan, steps=steps, evaluate_every=steps)
        # pycoll's come last, so that none of its threads can slow a peer.
        methods = methods or [*peers, "elias:2", LOW_RANK, SPARSELOCO]
        self._fork("cost", [Run(method, plan) for method in dict.fromkeys([SILENT, *methods])])
        self._say("cost")

    def loss(self, methods: Sequence[str]) -> None:
        methods, links = methods or [DENSE, BF16, *self._powersgd(4, 16, self._same_rank), AUTO], self._options.links
        if DENSE in methods or not summary.dense_run(self._runs):
            self._runs = [run for run in self._runs if run["part"] != "loss"]  # They have ended at the former goal.
            self._fork("loss", [Run(DENSE, self._plan, links)])
        if not (dense := summary.dense_run(self._runs)):
            return
        plan = replace(self._plan, steps=2 * self._plan.steps, goal=dense["curve"][-1][1])
        runs = [
            Run(method, replace(plan, steps=FEW_STEPS) if method + ONE_BUCKET in methods else plan, links)
            for method in methods
            if method not in (DENSE, AUTO)
        ]
        self._fork("loss", runs)
        if AUTO in methods:
            for link in self._options.auto_links or links:
                self._auto("loss", plan, link)
        self._say("loss")

    def graph_breaks(self) -> None:
        plan = replace(self._plan, steps=FEW_STEPS, warm_up=1, compile=True, **({} if self._options.tiny else SMALL))
        self._fork("graph breaks", [Run(DENSE, plan)])
        self._auto("graph breaks", plan, self._options.links[-1])
        self._say("graph breaks")

    def _powersgd(self, *ranks: int) -> list[str]:
        return [method for rank in dict.fromkeys(ranks) for method in powersgd(rank, self._plan.device)]

    def _fork(self, part: str, runs: Sequence[Run]) -> None:
        for run, result in in_forks(self._hosts, runs, self._options.timeout):
            self._record({"part": part, "method": run.method, "link": UNLIMITED}, result)

    def _auto(self, part: str, plan: Plan, link: str) -> None:
        result = under_pycoll_run(self._hosts, plan, link, self._options.timeout)
        print(*result["log"], sep="\n")
        self._record({"part": part, "method": AUTO, "link": link}, result)

    def _record(self, key: dict[str, str], result: dict[str, Any]) -> None:
        self._runs = [run for run in self._runs if not key.items() <= run.items()] + [key | result]
        name = ", ".join(key.values())
        if why := summary.why_wrong(key | result):
            self.failures.append(f"{name}: {why.splitlines()[-1]}")
        else:
            steps, last = result["seconds"], result["seconds"][-summary.ROUND :]
            why = (
                f"loss {result['curve'][-1][1]:.3f} in {len(steps)} steps, lately {1e3 * sum(last) / len(last):.1f} ms"
            )
        print(f"[{time.monotonic() - self._begin:.0f} s] {name}: {why}", flush=True)
        figures = [figure for part in PARTS for figure in summary.figures(self._runs, part, self._same_rank)]
        results = [
            asdict(figure) | {"reached": TARGETS[figure.target].is_reached(figure) if figure.target else None}
            for figure in figures
        ]
        save(self._options.json, SCHEMA, self._environment, settings=self._settings, results=results, runs=self._runs)

    def _say(self, part: str) -> None:
        for figure in summary.figures(self._runs, part, self._same_rank):
            say(figure)
