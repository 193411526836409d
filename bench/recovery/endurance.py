"""Throughput and accuracy of training under repeated faults, and whether each sample is used once. Needs root.

    sudo .venv/bin/python bench/run.py endurance --model transformer --json out.json

A rank on each host (tools/hosts) trains. Every `--every` seconds, in turn: one is killed; one is stopped; two hosts are
parted from the others; a host's link has a tenth of its rate. The last three hold for two seconds. A killed rank is
started again, and one that was cut off rejoins by itself. Accuracy stands beside that of single processes with other
seeds.

JSON: {"schema": "pycoll-endurance/3", "environment", "settings", "results": {"faults", "steps", "throughput",
"throughput_error", "least_throughput", "seconds_lost" (mean, by kind), "seconds_a_step", "accuracy", "accuracy_alone",
"epochs", "wrong_samples" (lost or repeated), "late_samples" (by an epoch), "split_brains", "errors"}}
"""

import argparse
import collections
import json
import os
import random
import signal
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np
from harness import machine
from harness.command import parser_with_json
from harness.document import save, settings_of
from harness.hosts import Hosts, require_hosts
from harness.launch import ONE_THREAD, rank_command
from harness.processes import ProcessTree

from recovery.endurance_tasks import MODELS, X, accuracy_alone

KINDS = ("kill", "stop", "partition", "slow link")
HOLD, CALM = 2.0, 3.0  # seconds: of a fault; before one, in which the usual pace is taken
EPOCHS_ALONE = 40  # at most: accuracy has settled by then


def inflict(kind: str, hosts: Hosts, folder: Path, victims: list[int]) -> None:
    """Returns when the fault is over."""
    pid = int((folder / f"member.{victims[0]}").read_text().split()[0])
    if kind == "kill":
        os.kill(pid, signal.SIGKILL)
    elif kind == "stop":
        os.kill(pid, signal.SIGSTOP)
        time.sleep(HOLD)
        os.kill(pid, signal.SIGCONT)
    else:
        with hosts.parted(victims) if kind == "partition" else hosts.slowed(victims[0], "100mbit"):
            time.sleep(HOLD)


def wait_for_members(folder: Path, count: int) -> None:
    deadline = time.monotonic() + 150
    while len(list(folder.glob("member.*"))) < count:
        if errors := [file.read_text() for file in folder.glob("error.*")]:
            raise RuntimeError("\n".join(errors))
        if time.monotonic() > deadline:
            raise TimeoutError(f"not all {count} ranks have come")
        time.sleep(0.1)


def run(args: argparse.Namespace, folder: Path) -> list[tuple[str, float]]:
    """The faults and their times."""
    draw, faults = random.Random(args.seed), []
    with Hosts(args.ranks, "1gbit") as hosts:
        script = rank_command("recovery/endurance_rank.py", folder, args.model)
        variables = ONE_THREAD | {"PYCOLL_HEARTBEAT": "0.25"}
        agents = [ProcessTree(hosts.on(i, [*script, str(i), *hosts.names]), variables) for i in range(args.ranks)]
        wait_for_members(folder, args.ranks)
        time.sleep(CALM + 2)
        for i in range(round(60 * args.minutes / args.every)):
            kind, begin = KINDS[i % len(KINDS)], time.monotonic()
            faults.append((kind, begin))
            inflict(kind, hosts, folder, draw.sample(range(args.ranks), min(2, (args.ranks - 1) // 2)))
            time.sleep(max(0, begin + args.every - time.monotonic()))
            wait_for_members(folder, args.ranks)
        (folder / "end").touch()
        for agent in agents:
            agent.wait(60)
    return faults


def examine(folder: Path) -> tuple[np.ndarray, np.ndarray, dict[str, Any]]:
    """When each step ended, how many members it had, and what was wrong.

    A split brain is a step that ranks took with different members.
    """
    taken: dict[tuple[int, int], Any] = {}  # step and member -> epoch and samples
    members: dict[int, set[tuple[int, ...]]] = collections.defaultdict(set)
    ends: dict[int, float] = {}
    for file in folder.glob("rank.*"):
        for line in file.read_text().splitlines():
            what, step, *rest = json.loads(line)
            if what == "takes":
                taken[step, int(file.suffix[1:])] = rest
            else:
                members[step].add(tuple(rest[0]))
                ends[step] = min(rest[1], ends.get(step, rest[1]))
    counted: dict[int, collections.Counter[int]] = collections.defaultdict(collections.Counter)
    for step, groups in members.items():
        for member in max(groups, key=len):
            epoch, samples = taken[step, member]
            counted[epoch].update(samples)
    complete = sorted(counted)[:-1]
    # What an epoch owes of each sample at its end. Where that is too little for a batch, the next one makes up for it.
    owed = np.cumsum([[1 - counted[epoch][i] for i in range(len(X))] for epoch in complete], axis=0)
    when, sizes = np.array(sorted((end, max(map(len, members[step]))) for step, end in ends.items())).T
    return (
        when,
        sizes,
        {
            "epochs": len(complete),
            "wrong_samples": int(((owed < 0).any(axis=0) | (owed[-1] > 0)).sum()),
            "late_samples": int((owed > 0).sum()),
            "split_brains": sum(len(groups) > 1 for groups in members.values()),
            "errors": [file.read_text() for file in folder.glob("error.*")],
        },
    )


def pace(ends: np.ndarray, sizes: np.ndarray, faults: list[tuple[str, float]]) -> dict[str, Any]:
    """Throughput: the time that the steps would have taken their members without faults, over the time they took.

    The machine's speed drifts, so a fault's usual step is the mean of the calm seconds before it and before the next.
    Fewer ranks are faster here, as they share the cores: their usual step is shorter by the ratio of the medians.
    "throughput_error" is the standard error over faults. "least_throughput" counts every second that has fewer steps
    than usual as lost, and none as gained, so it includes the machine's noise.
    """

    def steps(moments: Any) -> np.ndarray:
        return np.diff(np.interp(moments, ends, np.arange(len(ends))))

    begins = np.array([begin for _, begin in faults])
    stops = np.append(begins[1:], ends[-1])
    calm = np.array([steps([moment - CALM, moment]).item() for moment in (*begins, ends[-1])])
    usual = 2 * CALM / (calm[:-1] + calm[1:])
    first = np.searchsorted(ends, begins[0])
    fault = np.searchsorted(begins, ends[first:], "right") - 1  # that each step follows
    took, size = np.diff(ends[first - 1 :]), sizes[first:]
    relative = took / usual[fault]
    of_all = np.median(relative[ends[first:] > stops[fault] - CALM])
    ratio = {n: min(1, np.median(relative[size == n]) / of_all) for n in set(size)} | {size.max(): 1}
    lost = np.bincount(fault, took - usual[fault] * [ratio[n] for n in size])
    slow = sum(
        np.maximum(0, 1 - steps(begin + np.arange(round(stop - CALM - begin) + 1)) * step).sum()
        for begin, stop, step in zip(begins, stops, usual, strict=True)
    )
    kinds = np.array([kind for kind, _ in faults])
    return {
        "throughput": 1 - lost.sum() / took.sum(),
        "throughput_error": lost.std() * len(lost) ** 0.5 / took.sum(),
        "least_throughput": 1 - slow / took.sum(),
        "seconds_lost": {kind: round(float(lost[kinds == kind].mean()), 2) for kind in KINDS if kind in kinds},
        "seconds_a_step": usual.mean(),
    }


def main() -> None:
    parser = parser_with_json(__doc__)
    parser.add_argument("--model", choices=MODELS, default=MODELS[0], help="model to train")
    parser.add_argument("--minutes", type=float, default=10, help="duration of the training")
    parser.add_argument("--ranks", type=int, choices=range(3, 17), default=8, metavar="3..16", help="number of ranks")
    parser.add_argument("--every", type=float, default=10, help="seconds between faults")
    parser.add_argument("--seed", type=int, default=0, help="random seed")
    args = parser.parse_args()
    require_hosts()
    environment = machine.summary()
    with tempfile.TemporaryDirectory(prefix="pycoll-endurance-") as name:
        faults = run(args, Path(name))
        ends, sizes, found = examine(Path(name))
        (accuracy,) = {float(file.read_text()) for file in Path(name).glob("accuracy.*")}  # the same on all
    alone = [accuracy_alone(args.model, seed, min(found["epochs"], EPOCHS_ALONE)) for seed in range(4)]
    results = {"faults": len(faults), "steps": len(ends), **pace(ends, sizes, faults), **found}
    results |= {"accuracy": accuracy, "accuracy_alone": alone}
    print(*(f"{what:18}{value}" for what, value in results.items()), sep="\n")
    save(args.json, "pycoll-endurance/3", environment, settings=settings_of(args), results=results)
    sys.exit(bool(found["wrong_samples"] or found["split_brains"] or found["errors"]))
