"""Runs many scripts in one start of ranks, and judges each."""

import json
import tempfile
import traceback
import warnings
from pathlib import Path
from typing import NamedTuple

import torch
import torch._dynamo  # Each rank would import these anew.
import torch.distributed.checkpoint
from support.launch import run_forked
from support.waiting import DEADLINE

from .compare import differences, refusal
from .draws import RANKS, draw
from .reference import run_alone
from .scripts import run_steps


class Outcome(NamedTuple):
    """refusal: words of the error that all ranks have raised."""

    seed: int
    refusal: str | None
    faults: list[str]


def try_scripts(seeds):
    """Yields an Outcome for each. The ranks start anew after a script that has ended them."""
    seeds = list(seeds)
    while seeds:
        outcomes, output = _start(seeds)
        if len(outcomes) < len(seeds):
            outcomes.append(Outcome(seeds[len(outcomes)], None, [f"the ranks crash or hang: {output}"]))
        yield from outcomes
        seeds = seeds[len(outcomes) :]


def _start(seeds):
    def main(world):
        warnings.simplefilter("ignore")
        torch.set_num_threads(1)
        for seed in seeds:
            outcome = _try(draw(seed), world, Path(folder, str(seed)))
            if world.rank == 0:
                print("outcome", json.dumps(outcome))

    with tempfile.TemporaryDirectory() as folder:
        ranks = run_forked(RANKS, main, 2 * DEADLINE, DEADLINE, progress="outcome")
    lines = [line.partition(" ")[2] for line in ranks[0].output.splitlines() if line.startswith("outcome ")]
    return [Outcome(*json.loads(line)) for line in lines], "\n".join(rank.output[-1500:] for rank in ranks)


def _try(script, world, folder):
    """Rank 0 returns the Outcome."""
    folder.mkdir(exist_ok=True)
    stop = script.resume_at if script.resume else script.steps
    for ranks, steps in zip(script.ranks, (range(stop), range(stop, script.steps)), strict=True):
        if not steps:
            break
        result = error = None
        if comm := world.split(0 if world.rank < ranks else None):
            try:
                with comm:
                    result = run_steps(script, comm, steps, folder)
            except Exception as raised:
                error = type(raised), "".join(traceback.format_exception(raised, limit=-3))
        results, errors = zip(*world.allgather_object((result, error))[:ranks], strict=True)
        if any(errors):
            words = refusal(script, errors)
            faults = [f"rank {rank}: {error[1] if error else 'no error'}" for rank, error in enumerate(errors)]
            return Outcome(script.seed, words, [] if words else faults)
    if world.rank == 0:
        return Outcome(script.seed, None, list(differences(script, results, run_alone(script))))
    return None
