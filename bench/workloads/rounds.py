"""One run of one workload: fresh processes for each contestant, which take turns so that all see the same machine."""

import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from typing import Any

import numpy as np
from harness.turns import rotated

from .plan import CONTESTANTS
from .rank import Rank
from .team import Failure, Team

LEAST_ROUNDS = 2
# Backends sum and divide in different orders. This allows for 100 roundings.
TOLERANCE = 100 * float(np.finfo(np.float32).eps)
BFLOAT16_EPS = 2.0**-7  # Each of the two backends may be off by half of this for each term of a sum.


def measure(workload: str, ranks: int, place: Callable[[int], None], seconds: float) -> dict[str, Any]:
    """Raises Failure if a rank fails, or a result is wrong."""
    tolerance = ranks * BFLOAT16_EPS if workload == "fsdp_bf16_step" else TOLERANCE
    with ExitStack() as stack:
        teams, starts = {}, {}
        for name in CONTESTANTS:
            team = teams[name] = stack.enter_context(closing(Team(name, ranks, place)))
            if name in ("gloo", "pycoll"):
                starts[name] = team.call(Rank.start, name)[-1]  # The other ranks' times include waiting for this one.
            else:
                team.call(Rank.start_bound, name)
            team.call(Rank.build, workload)
            if workload != "tp_decode":  # DDP rebuilds its buckets in the second step, and heaps still grow.
                team.call(Rank.run)
        return {
            "transport": teams["pycoll"].call(Rank.transport)[0],
            "seconds": _take_turns(teams, seconds),
            "difference": _difference(
                {name: np.array(team.call(Rank.result)) for name, team in teams.items()}, tolerance
            ),
            "peak_mib": {name: max(team.call(Rank.peak_mib)) for name, team in teams.items()},
            **{call: {name: starts[name][call] for name in starts} for call in starts["gloo"]},
        }


def _take_turns(teams: dict[str, Team], seconds: float) -> dict[str, list[float]]:
    """The slowest rank's seconds a step, in each round."""
    times: dict[str, list[float]] = {name: [] for name in teams}
    order, deadline = list(teams), time.monotonic() + seconds
    while (turn := len(times["pycoll"])) < LEAST_ROUNDS or time.monotonic() < deadline:
        for name in rotated(order, turn):
            times[name].append(max(teams[name].call(Rank.run)))
    return times


def _difference(results: dict[str, np.ndarray], tolerance: float) -> float:
    """Between pycoll's and Gloo's results after all steps, relative to the largest element."""
    for name, result in results.items():
        if not np.isfinite(result).all() or (abs(result[result != 0]) < np.finfo(np.float32).tiny).any():
            raise Failure(f"the result of {name} has infinities, NaNs or denormals, so its time means nothing")
    difference = float(abs(results["pycoll"] - results["gloo"]).max() / abs(results["gloo"]).max())
    if not difference <= tolerance:
        raise Failure(f"pycoll's result differs from Gloo's by {difference:.1e}, wanted at most {tolerance:.1e}")
    return difference
