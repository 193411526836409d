"""Starts the script for each method, rate and seed, on emulated hosts that have one core each."""

from __future__ import annotations

import argparse
import itertools
import json
import math
import os
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from importlib.metadata import version
from pathlib import Path
from typing import Any

from harness import machine
from harness.command import fail
from harness.document import resume, save, settings_of
from harness.hosts import PORT, Hosts, as_ranks, bits, output_of, run_on_each

from .results import ALONE, AUTO, DENSE, FIRST_STEPS, FP16, POWER_SGD, SCHEMA, VIEWS, WRAPPER, Results, Run

SCRIPT = Path(__file__).with_name("script.py")
# A run may take this many times the dense steps. One machine has half the tokens in a step.
LONGER, LONGER_ALONE = 1.5, 2.5
PACE_STEPS = FIRST_STEPS + 3
# Beside "auto", a peer has so many turns of so many steps.
TURNS, TURN_STEPS = 5, 3
MODEL_FILES = ["config.json", "tokenizer*.json", "vocab.json", "merges.txt", "model*.safetensors*"]


class Measurement:
    """It saves each run, and skips those that the result file already has."""

    def __init__(self, args: argparse.Namespace) -> None:
        from huggingface_hub import snapshot_download

        if not args.text.exists():
            fail(f"{args.text} is missing; `make bench-finetune` fetches the default text")
        self._args = args
        # Result files of earlier releases lack the last two, and can still be resumed.
        unset = [name for name in ("sequences", "gain") if not getattr(args, name)]
        self._settings = settings_of(args, "plot", "timeout", "codecs", "rate", *unset) | {"text": args.text.name}
        try:
            self.results = Results(resume(args.json, SCHEMA, self._settings).get("runs", []))
        except ValueError as error:
            fail(str(error))
        # The hosts have no route to a model hub.
        is_folder = Path(args.model).is_dir()
        self._folder = args.model if is_folder else snapshot_download(args.model, allow_patterns=MODEL_FILES)

    def run_all(self) -> None:
        args, results = self._args, self.results
        fastest, first = max(args.rates, key=bits), min(args.seeds)
        ranks = [f"{POWER_SGD}:{rank}" for rank in args.powersgd_ranks]
        self._train(DENSE, fastest, first)
        for method in *ranks, FP16:
            self._train(method, fastest, first)
        reached = [each for each in ranks if math.isfinite(results.course(each, fastest, first).steps)]
        for rate in args.rates:
            for method in DENSE, FP16, *(reached or [results.best_power_sgd(fastest)]):
                if not results.find(method=method, rate=rate):
                    self._add(self._on_two_hosts(method, rate, first, ["--steps", str(PACE_STEPS)]))
        for seed in args.seeds:
            for method in DENSE, FP16, *map(results.best_power_sgd, args.rates):
                self._train(method, fastest, seed)
            for rate in args.rates:
                if rate != fastest:
                    self._train(AUTO, rate, seed)
                elif not results.find(method=AUTO, rate=rate, seed=seed):
                    self._add(*self._in_turns(rate, seed))
        # Two at a time, so that each shares the memory bus with another, as the hosts of a job do.
        seeds = [seed for seed in args.seeds if not results.find(method=ALONE, rate="none", seed=seed)]
        for at in range(0, len(seeds), 2):
            self._add(*self._alone(seeds[at : at + 2]))

    def run_steps(self) -> None:
        """Short runs of one machine and of pycoll's front ends. They take turns, once for each seed."""
        for seed, rate in itertools.product(self._args.seeds, self._args.rates):
            for method in ALONE, AUTO, VIEWS, WRAPPER:
                if not self.results.find(method=method, rate=rate, seed=seed):
                    self._add(self._on_two_hosts(method, rate, seed, ["--steps", str(self._args.steps)]))

    def _train(self, method: str, rate: str, seed: int) -> None:
        if not any(run["losses"] for run in self.results.find(method=method, rate=rate, seed=seed)):
            self._add(self._on_two_hosts(method, rate, seed, self._schedule(method, seed)))

    def _schedule(self, method: str, seed: int) -> list[str]:
        options = ["--evaluate", "--steps", str(self._args.steps)]
        if method == DENSE:
            return options
        most = round(self._args.steps * (LONGER_ALONE if method == ALONE else LONGER))
        return [*options, "--until", str(self.results.dense_loss(seed)), "--most-steps", str(most)]

    def _on_two_hosts(self, method: str, rate: str, seed: int, options: list[str]) -> Run:
        with Hosts(2, rate) as hosts:
            return self._job(hosts, method, seed, options)

    def _job(self, hosts: Hosts, method: str, seed: int, options: list[str], place: int = 0) -> Run:
        """place: among the jobs that are on these hosts at once."""
        hook = [] if method in (DENSE, AUTO, ALONE) else ["--hook", method]
        port, ranks = ["env", f"MASTER_PORT={PORT + place}"], range(1 if method == ALONE else 2)
        commands = as_ranks(hosts, [[*port, *self._command(host, seed, [*options, *hook])] for host in ranks])
        return _run_of(self._start(hosts, commands, method)[0], method, hosts.rate, seed)

    def _in_turns(self, rate: str, seed: int) -> list[Run]:
        """The run of "auto", and between its steps some of each peer's, which so meet the same load on the machine."""
        methods = [DENSE, FP16, self.results.best_power_sgd(rate), ALONE, AUTO]
        turns = range(1, min(TURNS, self._args.steps))

        def run(place: int) -> Run:
            if methods[place] == AUTO:
                options = self._schedule(AUTO, seed)
                starts = [1 + turn * self._args.steps // (len(turns) + 1) for turn in turns]
            else:
                options = ["--steps", str(FIRST_STEPS + TURN_STEPS * (len(turns) + 1))]
                starts = [1 + FIRST_STEPS + turn * TURN_STEPS for turn in turns]
            following = (place + 1) % len(methods)
            options += ["--pipes", paths[place], paths[following], "--turns", "1", *map(str, starts)]
            try:
                return self._job(hosts, methods[place], seed, options, place) | {"in_turns": True}
            finally:  # The next job needs one more turn, or all that remain if this one has failed.
                pipes[following].write(b"." * (TURNS + 1))

        with Hosts(2, rate) as hosts, tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
            paths = [f"{folder}/{place}" for place in range(len(methods))]
            for path in paths:
                os.mkfifo(path)
            pipes = [stack.enter_context(open(path, "r+b", buffering=0)) for path in paths]
            pipes[0].write(b".")
            with ThreadPoolExecutor(len(methods)) as pool:
                return list(pool.map(run, range(len(methods))))

    def _alone(self, seeds: list[int]) -> list[Run]:
        alone = ["env", "RANK=0", "WORLD_SIZE=1", "MASTER_ADDR=127.0.0.1", "MASTER_PORT=29500"]
        commands = [[*alone, *self._command(at, seed, self._schedule(ALONE, seed))] for at, seed in enumerate(seeds)]
        with Hosts(len(seeds), "none") as hosts:
            ends = self._start(hosts, commands, ALONE)
        return [_run_of(end, ALONE, "none", seed) for end, seed in zip(ends, seeds, strict=True)]

    def _command(self, host: int, seed: int, options: list[str]) -> list[str]:
        cores = machine.cores()
        script = [sys.executable, str(SCRIPT), self._folder, str(self._args.text.resolve()), "--seed", str(seed)]
        script += ["--sequences", str(self._args.sequences)] if self._args.sequences else []
        return ["taskset", "-c", str(cores[host % len(cores)]), *script, *options]

    def _start(self, hosts: Hosts, commands: list[list[str]], method: str) -> list[Any]:
        variables = {"GLOO_SOCKET_IFNAME": "eth0", "OMP_NUM_THREADS": "1", "HF_HUB_DISABLE_PROGRESS_BARS": "1"}
        variables |= {"PYCOLL_CODEC": "auto"} if method in (AUTO, VIEWS) else {}
        ends = run_on_each(hosts, commands, self._args.timeout, variables)
        output_of(f"fine-tuning with {method}", ends)
        return ends

    def _add(self, *runs: Run) -> None:
        for run in runs:
            self.results.runs.append(run)
            loss = f", loss {run['losses'][-1][1]:.4f}" if run["losses"] else ""
            what = f"{run['method']}, link {run['rate']}, seed {run['seed']}"
            print(f"{what}: {len(run['seconds'])} steps in {sum(run['seconds']):.0f} s{loss}", flush=True)
        environment = machine.describe() | {name: version(name) for name in ("torch", "transformers")}
        save(self._args.json, SCHEMA, environment, settings=self._settings, runs=self.results.runs)


def _run_of(end: Any, method: str, rate: str, seed: int) -> Run:
    logged = [line for line in end.stderr.splitlines() if 'codec="auto"' in line]
    return {"method": method, "rate": rate, "seed": seed, **json.loads(end.stdout.splitlines()[-1]), "logged": logged}
