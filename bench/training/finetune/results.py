"""The runs of a result file as times to the dense loss.

A run is the part of a job that had one link. It has a `method`, `rate` and `seed`, the `seconds` and `cpu_seconds` of
each step after the job's warm-up, the median `bytes` of a step, the job's `peak_mib`, and what pycoll `logged`.
`cpu_seconds` are those of the script's thread and of all others. The run on a job's fastest link also has the seconds
of the `warm_up` steps, and the job's `losses` as pairs of step and held-out loss, if it was evaluated.
If they come from another file, `curve_from` is the commit that measured them, and `checked` has the job's own losses.
A run that only times a method again has the number of its `turn`.

A method is one of the constants below, "powersgd:RANK", or a value of PYCOLL_CODEC.
"""

import itertools
import math
import re
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from harness.hosts import bits

SCHEMA = "pycoll-finetune/2"
DENSE, FP16, POWER_SGD, AUTO = "gloo", "fp16", "powersgd", "auto"
ALONE, GLOBAL_BATCH = "alone", "alone-global"
VIEWS, WRAPPER = "views", "wrapper"
DILOCO_ROUND = 20  # In so many steps it averages each weight once.
DILOCO = f"diloco:{DILOCO_ROUND}"
NAMES = {DENSE: "Gloo", FP16: "fp16 hook", ALONE: "one machine", GLOBAL_BATCH: "one machine, global batch"}
NAMES |= {VIEWS: "`--codec auto` with bucket views", WRAPPER: '`DistributedOptimizer` with `"auto"`'}
NAMES |= {DILOCO: "torchft's Streaming DiLoCo"}
SAME_LOSS = 5e-4  # relative. For distilgpt2, that is half of what the last step to the dense loss gains.
CLOSE = 1.15  # A hook within this factor of the fastest may have lost to the machine's drift.
Run = dict[str, Any]


def is_hook(method: str) -> bool:
    return method == FP16 or method.startswith(f"{POWER_SGD}:")


def is_alone(method: str) -> bool:
    return method in (ALONE, GLOBAL_BATCH)


def is_codec(method: str) -> bool:
    return method not in NAMES and not is_hook(method)


def name_of(method: str) -> str:
    if method in NAMES:
        return NAMES[method]
    return f"PowerSGD hook, rank {method.partition(':')[2]}" if is_hook(method) else f"`--codec {method}`"


def rate_name(rate: str) -> str:
    return (
        "unlimited"
        if rate == "none"
        else f"{bits(rate) / 1e9:g} Gbit/s"
        if bits(rate) >= 1e9
        else f"{bits(rate) / 1e6:g} Mbit/s"
    )


def choices_of(run: Run) -> list[str]:
    """The codecs that "auto" has trained with, in order."""
    return re.findall(r'trains with codec="([^"]+)"', "\n".join(run["logged"]))


def typical(method: str, values: Iterable[float]) -> float:
    """The median of a method's steps. DiLoCo waits and sends in few of them, so its runs get the mean."""
    return float((statistics.mean if method == DILOCO else statistics.median)(values))


def pace_of(runs: Sequence[Run]) -> float:
    """The typical seconds of a step, as the median of the runs."""
    return statistics.median(typical(run["method"], run["seconds"]) for run in runs)


@dataclass(frozen=True)
class Course:
    """A method's loss curve under one seed, and its seconds a step on one link."""

    losses: list[tuple[int, float]]
    pace: float
    dense_loss: float

    @property
    def steps(self) -> float:
        """Until the dense loss, interpolated between evaluations. Infinite if the run never reached it."""
        if self.losses[0][1] <= self.dense_loss:
            return self.losses[0][0]
        for (before, above), (step, loss) in itertools.pairwise(self.losses):
            if loss <= self.dense_loss:
                return before + (step - before) * (above - self.dense_loss) / (above - loss)
        return math.inf

    @property
    def seconds(self) -> float:
        return self.steps * self.pace


class Results:
    def __init__(self, runs: list[Run]) -> None:
        self.runs = runs

    @property
    def seeds(self) -> list[int]:
        return sorted({run["seed"] for run in self.runs})

    @property
    def rates(self) -> list[str]:
        return sorted({run["rate"] for run in self.runs if not is_alone(run["method"])}, key=bits)

    @property
    def methods(self) -> list[str]:
        return list(dict.fromkeys(run["method"] for run in self.runs))

    def methods_at(self, rate: str) -> list[str]:
        return [method for method in self.methods if self.timed(method, rate)]

    def find(self, **wanted: Any) -> list[Run]:
        return [run for run in self.runs if wanted.items() <= run.items()]

    def timed(self, method: str, rate: str) -> list[Run]:
        return self.find(method=method) if is_alone(method) else self.find(method=method, rate=rate)

    def gain(self, method: str, rate: str) -> float:
        """Tokens a second, over those of one machine with one host's batch."""
        batches = 1 if method == ALONE else 2
        return batches * pace_of(self.timed(ALONE, rate)) / pace_of(self.timed(method, rate))

    def dense_loss(self, seed: int) -> float:
        return self.losses(DENSE, "", seed)[-1][1]

    def losses(self, method: str, rate: str, seed: int) -> list[tuple[int, float]]:
        """Only under "auto" does the curve depend on the link, through the codecs that are chosen. Empty if unknown.

        The global batch on one machine is dense training. The fp16 hook gets that curve too, which favours the hook.
        """
        runs = self.find(method=DENSE if method in (FP16, GLOBAL_BATCH) else method, seed=seed)
        if method == AUTO:
            own = self.find(method=method, rate=rate, seed=seed)
            runs = own + [run for run in runs if any(choices_of(run) == choices_of(each) for each in own)]
        return next((run["losses"] for run in runs if run["losses"]), [])

    def continuing(self, short: Run) -> Run | None:
        """A run with the method, seed and codecs of a short one, and with its losses where both have some."""
        for run in self.find(method=short["method"], seed=short["seed"]):
            curve = dict(run["losses"])
            same = [math.isclose(loss, curve[at], rel_tol=SAME_LOSS) for at, loss in short["losses"] if at in curve]
            if same and all(same) and choices_of(run) == choices_of(short):
                return run
        return None

    def course(self, method: str, rate: str, seed: int) -> Course:
        return Course(self.losses(method, rate, seed), pace_of(self.timed(method, rate)), self.dense_loss(seed))

    def seconds(self, method: str, rate: str) -> float:
        """To the dense loss, as the mean of the seeds."""
        return statistics.mean(self.course(method, rate, seed).seconds for seed in self.seeds)

    def break_even(self) -> float:
        """The gain above which two hosts reach the dense loss before one machine, with "auto" on the fastest link."""
        rate = self.rates[-1]
        two_hosts, alone = (sum(self.course(m, rate, seed).steps for seed in self.seeds) for m in (AUTO, ALONE))
        return 2 * two_hosts / alone

    def contenders(self, rate: str) -> list[str]:
        """The fastest way to use one machine, Gloo and DiLoCo if they ran, torch's fastest hook, and pycoll's option.

        That option is "auto", which users try first, unless a named codec is more than 5 % faster.
        """
        methods = self.methods_at(rate)
        alone, hook, codec = (
            min(filter(kind, methods), key=lambda method: self.seconds(method, rate))
            for kind in (is_alone, is_hook, is_codec)
        )
        if AUTO in methods and self.seconds(AUTO, rate) <= 1.05 * self.seconds(codec, rate):
            codec = AUTO
        return [alone, *(each for each in (DENSE, DILOCO) if each in methods), hook, codec]

    def close_hooks(self, rate: str) -> list[str]:
        """Those of torch's hooks that are the fastest on this link, or nearly."""
        seconds = {method: self.seconds(method, rate) for method in filter(is_hook, self.methods_at(rate))}
        return [method for method in seconds if seconds[method] <= CLOSE * min(seconds.values())]

    def table(self) -> str:
        """A row for each method, and a column for each rate. Several figures in a cell are those of the seeds."""
        rates = self.rates
        lines = [["method", "MB a step", "steps", *map(rate_name, rates)], ["---"] * (3 + len(rates))]
        for method in self.methods:
            timed = [rate for rate in rates if self.timed(method, rate)]
            sent = (megabytes(self.timed(method, rate)[0]["bytes"]) for rate in timed)
            courses = {rate: [self.course(method, rate, seed) for seed in self.seeds] for rate in timed}
            steps = (", ".join(_figure(each.steps, each.losses[-1][0]) for each in row) for row in courses.values())
            times = {
                rate: ", ".join(_figure(each.seconds, each.losses[-1][0] * each.pace) for each in row)
                + f" ({row[0].pace:.1f})"
                for rate, row in courses.items()
            }
            lines.append([name_of(method), _by_rate(sent), _by_rate(steps), *(times.get(rate, "") for rate in rates)])
        return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def megabytes(count: float) -> str:
    return f"{count / 1e6:.{1 if 0 < count < 9.95e6 else 0}f}"


def _by_rate(cells: Iterable[str]) -> str:
    every = list(cells)
    return every[0] if len(set(every)) == 1 else " / ".join(every)


def _figure(value: float, end_of_run: float) -> str:
    return f"{value:,.0f}" if math.isfinite(value) else f"over {end_of_run:,.0f}"
