"""Starts the script for each method, rate and seed, on emulated hosts that have one core each."""

import argparse
import itertools
import json
import sys
from importlib.metadata import version
from pathlib import Path
from typing import Any

from harness import machine
from harness.command import fail
from harness.document import load, resume, save, settings_of
from harness.gloo import KEEP_GLOO
from harness.hosts import Hosts, Result, as_ranks, bits, output_of, run_on_each

from .results import (
    ALONE,
    AUTO,
    DENSE,
    DILOCO,
    DILOCO_ROUND,
    FP16,
    GLOBAL_BATCH,
    POWER_SGD,
    SCHEMA,
    VIEWS,
    WRAPPER,
    Results,
    Run,
    choices_of,
    is_codec,
    is_hook,
    pace_of,
    typical,
)

SCRIPT = Path(__file__).with_name("script.py")
SEQUENCES = 2
# A run may take this many times the dense steps. One machine has half the tokens in a step.
LONGER, LONGER_ALONE = 2, 2.5
# These steps map memory, DDP rebuilds its buckets, and PowerSGD's hook sends dense gradients. "auto" also chooses.
WARM_UP, WARM_UP_OF_AUTO = 2, 4
HOOK_WARM_UP_RATE = "1gbit"  # On a slow link, dense steps would take most of a job.
# Steps on each slower link. Those of dense gradients take minutes, and hardly vary.
PACE_STEPS, OWN_PACE_STEPS = 3, {DENSE: 1, FP16: 1, DILOCO: 2 * DILOCO_ROUND}
SHORT_RUN = 5  # timed steps on the fastest link, of a job that needs no curve of its own
TURNS = 3  # of a method that --repeat times again
FIRST_EVALUATION = 8  # The script evaluates after this step at the latest.
CURVE = "losses", "curve_from"
MODEL_FILES = ["config.json", "tokenizer*.json", "vocab.json", "merges.txt", "model*.safetensors*"]


def warm_up_of(method: str) -> int:
    return WARM_UP_OF_AUTO if method in (AUTO, VIEWS, WRAPPER) else WARM_UP


def slower_links(method: str, rates: list[str]) -> list[str]:
    """The rates of a job's first steps after its warm-up. The warm-up and all later steps have rates[0]."""
    return [rate for rate in rates[1:] for _ in range(OWN_PACE_STEPS.get(method, PACE_STEPS))]


def short_run(method: str, rates: list[str]) -> int:
    """The steps that time a method on these links."""
    on_fastest = OWN_PACE_STEPS[DILOCO] if method == DILOCO else SHORT_RUN
    return warm_up_of(method) + len(slower_links(method, rates)) + on_fastest


def runs_of(printed: dict[str, Any], method: str, rates: list[str], seed: int) -> list[Run]:
    """Divides what the script has printed among the job's links."""
    first, slower = warm_up_of(method), slower_links(method, rates)
    links = slower + [rates[0]] * (len(printed["seconds"]) - first - len(slower))
    runs = []
    for rate in rates:
        steps = [first + at for at, link in enumerate(links) if link == rate]
        if method == DILOCO:  # Its first round ends transfers that began on the link before.
            steps = steps[DILOCO_ROUND : len(steps) - len(steps) % DILOCO_ROUND]
        run = {"method": method, "rate": rate, "seed": seed, **printed}
        run |= {name: [printed[name][step] for step in steps] for name in ("seconds", "cpu_seconds")}
        run["bytes"] = typical(method, (printed["bytes"][step] for step in steps))
        runs.append(run | ({"warm_up": printed["seconds"][:first]} if rate == rates[0] else {"losses": []}))
    return runs


def stored_curves(path: Path, settings: dict[str, Any]) -> Results:
    """The runs of a result file. Raises OSError, and ValueError if they are of another training."""
    document = load(path, SCHEMA)
    for name in ("model", "text", "sequences", "steps"):
        if (found := document["settings"].get(name)) != settings[name]:
            raise ValueError(f"{path} has curves with --{name} {found}, expected {settings[name]}")
    return Results([{"curve_from": document["environment"]["commit"]} | run for run in document["runs"]])


class Measurement:
    """It saves each job, and skips those that the result file already has."""

    def __init__(self, args: argparse.Namespace) -> None:
        from huggingface_hub import snapshot_download

        if not args.text.exists():
            fail(f"{args.text} is missing; `make bench-finetune` fetches the default text")
        self._args, self._rates = args, sorted(set(args.rates), key=bits, reverse=True)
        self._dense_rates = [rate for rate in self._rates if bits(rate) >= bits(args.dense_from or rate)]
        if not self._dense_rates:
            fail(f"--dense-from {args.dense_from} is above all --rates, but Gloo must run to find the dense loss")
        if unknown := set(args.repeat) - set(self._rates):
            fail(f"--repeat takes some of --rates, but got {', '.join(unknown)}")
        self._sequences = args.sequences or SEQUENCES
        if args.steps <= (setup := max(WARM_UP_OF_AUTO, WARM_UP + PACE_STEPS * (len(self._rates) - 1))):
            fail(f"wanted more than {setup} steps for the warm-up and the slower links, but --steps is {args.steps}")
        self._settings = settings_of(args, "plot", "timeout", "rate", "curves")
        self._settings |= {"text": args.text.name, "sequences": self._sequences}
        try:
            self.results = Results(resume(args.json, SCHEMA, self._settings).get("runs", []))
            self._stored = stored_curves(args.curves, self._settings) if args.curves else None
        except (OSError, ValueError) as error:
            fail(str(error))
        # The hosts have no route to a model hub.
        is_folder = Path(args.model).is_dir()
        self._folder = args.model if is_folder else snapshot_download(args.model, allow_patterns=MODEL_FILES)

    def run_all(self) -> None:
        """pycoll's jobs lie between those of its closest rivals, in case the machine's speed drifts."""
        args = self._args
        for seed in args.seeds:
            self._train(DENSE, self._dense_rates, seed)
            self._alone(seed)
            for codec in args.codecs or [AUTO]:
                # The choice of "auto" depends on the link, so each rate has a job of its own.
                for rates in [[rate] for rate in self._rates] if codec == AUTO else [self._rates]:
                    self._train(codec, rates, seed)
            self._job(FP16, self._dense_rates, seed, ["--steps", str(short_run(FP16, self._dense_rates))])
            for rank in args.powersgd_ranks:
                self._train(f"{POWER_SGD}:{rank}", self._rates, seed)
            # It takes whole rounds to time, so a stored curve would save nothing.
            rounds = ["--least-steps", str(short_run(DILOCO, self._dense_rates))]
            self._job(DILOCO, self._dense_rates, seed, self._training(seed) + rounds)
        if args.repeat:
            self._repeat(args.seeds[0])

    def _repeat(self, seed: int) -> None:
        """Times the closest rivals again, in turns, since the machine's speed drifts as much as they differ."""
        first = Results([run for run in self.results.runs if "turn" not in run])
        jobs = [(ALONE, "none")]
        for rate in self._args.repeat:
            methods = [*first.close_hooks(rate), first.contenders(rate)[-1]]
            jobs += [(method, rate) for method in methods]
        for turn, (method, rate) in itertools.product(range(1, TURNS), jobs):
            if not self.results.find(method=method, rate=rate, turn=turn):
                steps = ["--steps", str(short_run(method, [rate]))]
                if method == ALONE:
                    runs = self._run_alone(seed, steps, WARM_UP + SHORT_RUN // 2)
                else:
                    runs = self._run(method, [rate], seed, steps)
                self._add([run | {"turn": turn} for run in runs])

    def run_steps(self) -> None:
        """Short runs of one machine, and of pycoll's codecs or front ends. They take turns, once for each seed."""
        methods = ALONE, *(self._args.codecs or (AUTO, VIEWS, WRAPPER))
        for seed, rate, method in itertools.product(self._args.seeds, self._rates, methods):
            self._job(method, [rate], seed, ["--steps", str(self._args.steps)])

    def _train(self, method: str, rates: list[str], seed: int) -> None:
        """Until the dense loss, unless a short run agrees with a stored curve."""
        # "auto" is unlikely to choose as it did on another link.
        alike = {"rate": rates[0]} if method == AUTO else {}
        has_curve = self._stored and self._stored.find(method=method, seed=seed, **alike)
        if (
            self._stored
            and (has_curve or method == DENSE)
            and not self.results.find(method=method, rate=rates[0], seed=seed)
        ):
            runs = self._run(method, rates, seed, self._beginning(short_run(method, rates)))
            if self._add_with_stored_curve(self._stored, runs):
                return
        dense = ["--evaluate", "--steps", str(self._args.steps)]
        self._job(method, rates, seed, dense if method == DENSE else self._training(seed))

    def _add_with_stored_curve(self, stored: Results, runs: list[Run]) -> bool:
        """Whether the job's first run has one. Without the dense curve, no other is of use."""
        first, *others = runs
        if known := stored.continuing(first):
            self._add([first | {"checked": first["losses"]} | {key: known[key] for key in CURVE}, *others])
            return True
        what = f"{self._args.curves} has no curve of {' '.join([first['method'], *choices_of(first)])}"
        what += f" and seed {first['seed']} with the steps and losses {first['losses']}"
        if first["method"] == DENSE:
            fail(f"{what}; measure without --curves")
        print(f"{what}, so it is measured", flush=True)
        return False

    def _beginning(self, steps: int) -> list[str]:
        """The first steps of a training, with its evaluations."""
        return ["--evaluate", "--steps", str(self._args.steps), "--most-steps", str(max(steps, FIRST_EVALUATION))]

    def _training(self, seed: int, longer: float = LONGER) -> list[str]:
        steps, loss = self._args.steps, self.results.dense_loss(seed)
        return ["--evaluate", "--steps", str(steps), "--until", str(loss), "--most-steps", str(round(steps * longer))]

    def _job(self, method: str, rates: list[str], seed: int, options: list[str]) -> None:
        if not self.results.find(method=method, rate=rates[0], seed=seed):
            self._add(self._run(method, rates, seed, options))

    def _run(self, method: str, rates: list[str], seed: int, options: list[str]) -> list[Run]:
        """One job times every rate: its link changes between steps, which leaves its losses as they are."""
        hook = ["--hook", method] if is_hook(method) or method in (VIEWS, WRAPPER, DILOCO) else []
        first = max(rates[0], HOOK_WARM_UP_RATE, key=bits) if is_hook(method) else rates[0]
        with Hosts(2, first) as hosts:
            links = itertools.pairwise([first, *slower_links(method, rates), rates[0]])
            steps = enumerate(links, warm_up_of(method) + 1)
            changes = {step: hosts.rate_change(new) for step, (old, new) in steps if new != old}
            options = [*options, *hook, "--before", json.dumps(changes)]
            ranks = range(1 if method == ALONE else 2)
            ends = self._start(hosts, as_ranks(hosts, [self._command(host, seed, options) for host in ranks]), method)
        return runs_of(_printed(ends[0]), method, rates, seed)

    def _alone(self, seed: int) -> None:
        if self.results.find(method=ALONE, seed=seed):
            return
        if self._stored:
            steps = WARM_UP + SHORT_RUN
            if self._add_with_stored_curve(self._stored, self._run_alone(seed, self._beginning(2 * steps), steps)):
                return
        self._add(self._run_alone(seed, self._training(seed, LONGER_ALONE), WARM_UP + self._args.steps // 2))

    def _run_alone(self, seed: int, training: list[str], steps: int) -> list[Run]:
        """Both batches at once, so that each shares the memory bus with another process, as the hosts of a job do.

        steps: of the global batch, which should take about as long as the other process trains.
        """
        options = {ALONE: training, GLOBAL_BATCH: ["--steps", str(steps), "--sequences", str(2 * self._sequences)]}
        alone = ["env", "RANK=0", "WORLD_SIZE=1", "MASTER_ADDR=127.0.0.1", "MASTER_PORT=29500"]
        commands = [[*alone, *self._command(host, seed, each)] for host, each in enumerate(options.values())]
        with Hosts(2, "none") as hosts:
            ends = zip(options, self._start(hosts, commands, ALONE), strict=True)
        return [run for method, end in ends for run in runs_of(_printed(end), method, ["none"], seed)]

    def _command(self, host: int, seed: int, options: list[str]) -> list[str]:
        cores = machine.cores()
        script = [sys.executable, str(SCRIPT), self._folder, str(self._args.text.resolve()), "--seed", str(seed)]
        return ["taskset", "-c", str(cores[host % len(cores)]), *script, "--sequences", str(self._sequences), *options]

    def _start(self, hosts: Hosts, commands: list[list[str]], method: str) -> list[Result]:
        variables = {"GLOO_SOCKET_IFNAME": "eth0", "OMP_NUM_THREADS": "1", "HF_HUB_DISABLE_PROGRESS_BARS": "1"}
        if is_codec(method) or method == VIEWS:
            variables["PYCOLL_CODEC"] = AUTO if method == VIEWS else method
        elif method != WRAPPER:
            variables |= KEEP_GLOO
        ends = run_on_each(hosts, commands, self._args.timeout, variables)
        output_of(f"fine-tuning with {method}", ends)
        return ends

    def _add(self, runs: list[Run]) -> None:
        for run in runs:
            self.results.runs.append(run)
            loss = ", loss {1:.4f} after step {0}".format(*run["losses"][-1]) if run["losses"] else ""
            what = f"{run['method']}, link {run['rate']}, seed {run['seed']}"
            print(f"{what}: {pace_of([run]):.2f} s a step{loss}", flush=True)
        environment = machine.describe() | {name: version(name) for name in ("torch", "transformers")}
        save(self._args.json, SCHEMA, environment, settings=self._settings, runs=self.results.runs)


def _printed(end: Result) -> dict[str, Any]:
    logged = [line.partition("WARNING: ")[2] or line for line in end.stderr.splitlines() if 'codec="auto"' in line]
    return {**json.loads(end.stdout.splitlines()[-1]), "logged": logged}
