"""Combines the suite's steps with timed ones, into the time to the dense loss at a GPU's pace."""

from typing import Any

from harness import BENCH
from harness.targets import Targets

from .report import Report
from .runs import BATCH, DENSE, SYNC_EVERY, TORCH_POWERSGD, TORCHFT
from .tasks import SCALING_TASKS, TASKS, reference_of

COPY_STEPS, ROUND_TRIP = 200, 0.2  # The link carries a float32 model in so many steps, and a round trip takes so many.
#: The stored runs of the suite. The first file has the dense ones.
LOSSES = [BENCH / "results" / f"{name}.json" for name in ("few-bits", "local-steps-losses")]
ROUND = 8
OPTION = f"{SYNC_EVERY}:{ROUND}"
ALONE, PEER, HOOK, OWN = "one machine", "torchft's DiLoCo", "torch's best hook", f"`--sync-every {ROUND}`"
NAMES = {"transformer/2": "a transformer from scratch", "transformer/8": "the same", "minilm": "fine-tuning MiniLM"}


class Paces:
    """A time of 1 is what dense training would take if its exchange were free."""

    def __init__(self, timed: list[dict[str, Any]], losses: Report) -> None:
        self._timed, self.losses = {(each["task"], each["hosts"], each["method"]): each for each in timed}, losses
        self.tasks = [task for task in NAMES if (task, TASKS[task].ranks, OPTION) in self._timed]

    def step(self, task: str, method: str) -> float:
        """A step as a multiple of a host's computation."""
        return float(self._timed[task, TASKS[task].ranks, method]["step"])

    def times(self, task: str) -> dict[str, float]:
        """The time of each contender that has run, with its best setting."""
        hosts, found = TASKS[task].ranks, dict[str, list[float]]()
        # One rank and PowerSGD, which is linear, train alike whatever the number of hosts.
        for source in dict.fromkeys([task, reference_of(task)]):
            for method in self.losses.methods_of(source):
                name, _, number = method.partition(" ")[0].partition(":")
                steps = 1 + (self.losses.extra_steps(source, method) or 0) / 100
                if name in (DENSE, BATCH) and " codec=" not in method:
                    found.setdefault(ALONE, []).append(hosts * steps)
                elif name == TORCHFT and source == task:
                    sending = COPY_STEPS / 4 * 2 * (hosts - 1) / hosts / int(number)
                    found.setdefault(PEER, []).append(max(1, sending) * steps)
                elif name == TORCH_POWERSGD:
                    found.setdefault(HOOK, []).append(self.step(task, f"{name}:{number}") * steps)
                elif method == OPTION and source == task:
                    found[OWN] = [self.step(task, OPTION) * steps]
        return {name: min(times) for name, times in found.items()}

    def table(self) -> str:
        columns = ALONE, PEER, HOOK, OWN
        rows = [["training", "hosts", *columns], ["---"] * (2 + len(columns))]
        for task in self.tasks:
            times = self.times(task)
            cells = (f"{times[each]:.2f}" if each in times else "not run" for each in columns)
            rows.append([NAMES[task], str(TASKS[task].ranks), *cells])
        return _markdown(rows)

    def table_of_steps(self) -> str:
        """Both factors of each timed method's time, and its traffic."""
        headings = ["task", "hosts", "method", "extra loss, %", "extra steps, %", "step over computation", "kB a step"]
        rows = [headings, ["---"] * len(headings)]
        for (task, hosts, method), each in self._timed.items():
            source = task if method == OPTION else reference_of(task)
            trained = ["not run"] * 2
            if hosts == TASKS[task].ranks and method in self.losses.methods_of(source):
                trained = [
                    f"{self.losses.loss(source, method):.1f}",
                    f"{self.losses.extra_steps(source, method):.0f}",
                ]
            name = OWN if method == OPTION else f"PowerSGD hook, rank {method.partition(':')[2]}"
            cells = [cell.replace("-", "−") for cell in trained] + [
                f"{each['step']:.2f}",
                f"{each['bytes'] / 1e3:,.0f}",
            ]
            rows.append([task.partition("/")[0], str(hosts), name, *cells])
        return _markdown(rows)

    def check(self, targets: Targets) -> None:
        for task in self.tasks:
            times, hosts = self.times(task), TASKS[task].ranks
            least = {HOOK: 3, ALONE: 1.5 if hosts == 2 else 3, PEER: 1.3} if task in SCALING_TASKS else {HOOK: 2}
            for name in [name for name in least if name in times]:
                targets.check(f"{task}: times as fast as {name}", times[name] / times[OWN], least=least[name])
            if task not in SCALING_TASKS:
                targets.check(f"{task}: % above the dense loss", self.losses.loss(task, OPTION), most=2)
            if hosts > 2:
                targets.check(f"{task}: computation's % of a step", 100 / self.step(task, OPTION), least=90)
        few = self._timed.get(("transformer/2", 2, OPTION))
        for (_, hosts, method), each in self._timed.items():
            if few and method == OPTION and hosts > 2:
                targets.check(
                    f"a host's bytes on {hosts} hosts, over those on 2", each["bytes"] / few["bytes"], most=2.5
                )


def _markdown(rows: list[list[str]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)
