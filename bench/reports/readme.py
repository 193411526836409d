"""Measures the README's figures, and writes the manual's tables and plots. Needs root and an idle machine.

    sudo make bench-readme

The checkout must have no uncommitted changes, so that the commit in the result files is the code that ran. The files
go to bench/results/readme. An interrupted run resumes from out/readme, unless the commit has changed.
"""

import json
import re
import shutil
import statistics
import subprocess
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from collectives import defaults
from collectives.everyday.plan import PEERS
from collectives.everyday.results import Score, comparisons_of, faults_of
from harness import BENCH, ROOT, machine
from harness.command import fail, parser_of
from harness.document import write
from harness.hosts import bits, require_hosts
from sweep import report as sweep
from training.finetune import report, steps
from training.finetune.results import AUTO, DENSE, DILOCO, Results, is_alone, megabytes, name_of, rate_name
from training.finetune.runs import TURNS
from training.suite import pace
from training.suite.report import Report
from training.suite.tasks import ORDINARY_TASKS
from workloads import scaling
from workloads.results import cells_by_setting

from reports import index

RESULTS, IMAGES = BENCH / "results" / "readme", ROOT / "docs" / "images"
FINETUNE = "slow_link --model distilbert/distilgpt2 --seeds 0 --timeout 3000 --rates 20mbit 100mbit 1gbit"
RUNS = {
    "finetune": (
        f"{FINETUNE} 2500kbit --dense-from 20mbit --sequences 8 --codecs auto --powersgd-ranks 1 2 4 16 "
        "--repeat 100mbit 20mbit 2500kbit"
    ),
    "small-batch": f"{FINETUNE} --gain --steps 9 --codecs auto",
    "calls": "ordinary --settings shm2,mpi,10gbit,2x4-mpi --arrays numpy-float32 --runs 3",
    "fsdp": "apps --settings 2x4 --workloads fsdp_step",
    "ddp": "apps --settings hosts --workloads ddp_step",
}
STEPS = {
    "fsdp": ("an FSDP2 step with little compute", "2 hosts of 4 ranks, 100 Mbit/s"),
    "ddp": ("a DDP step", "2 hosts, 1 Gbit/s"),
}
CALLS = {
    "shm2": "2 ranks in shared memory",
    "mpi": "2 ranks over MPI on loopback",
    "10gbit": "2 hosts over MPI, 10 Gbit/s",
    "2x4-mpi": "2 hosts of 4 ranks over MPI, 200 Mbit/s",
}
SUITE = BENCH / "results" / "training-suite.json"
SMALL_BATCH_TRAINING = BENCH / "results" / "finetune-small-batch.json"  # RUNS times only its steps.
README, TRAINING_PAGE = ROOT / "README.md", ROOT / "docs" / "performance" / "training.md"
COLLECTIVES_PAGE = TRAINING_PAGE.with_name("collectives.md")
TIE = 1.1  # The machine drifts by so much.
TOKENS = 128  # of a sequence


def measure(folder: Path) -> None:
    for name, line in RUNS.items():
        benchmark, *options = line.split()
        file, is_finetuning = folder / f"{name}.json", line.startswith(FINETUNE)
        if is_finetuning or not file.exists():  # A fine-tuning resumes its own file.
            subprocess.run([sys.executable, BENCH / "run.py", benchmark, *options, "--json", file], timeout=4 * 3600)
        # A benchmark's status also counts its speed targets, so only its file tells whether the results are right.
        document = json.loads(file.read_text()) if file.exists() else {"failures": ["it did not finish"]}
        if is_finetuning and file.exists():
            faults = [] if is_complete(document) else ["it did not finish"]
        else:
            faults = faults_of(document) if name == "calls" and file.exists() else document.get("failures")
        if faults:
            fail(f"{benchmark} failed: {faults[0]}; to repeat it, delete {file}")


def break_evens() -> tuple[float, float]:
    """Of the ordinary batch, and of the small one."""
    return finetuning().break_even(), Results(json.loads(SMALL_BATCH_TRAINING.read_text())["runs"]).break_even()


def is_complete(finetuned: dict[str, Any]) -> bool:
    """Whether the file has the last job: the last turn of the last codec on the slowest link."""
    settings = finetuned["settings"]
    last = {"method": settings["codecs"][-1], "rate": min(settings["rates"], key=bits)}
    return bool(Results(finetuned["runs"]).find(**last, **{} if settings["gain"] else {"turn": TURNS - 1}))


def keep_only_medians(file: Path) -> None:
    """With each block's range and counts, three runs of every call would be too large to keep."""
    document = json.loads(file.read_text())
    for result in document["results"]:
        result["pycoll"] = {key: result["pycoll"][key] for key in ("us", "wrong")}
        for peer in result.keys() & PEERS.keys():
            result[peer] = {key: result[peer][key] for key in ("us", "wrong", "cannot") if result[peer].get(key)}
    write(file, document)


def stored(name: str) -> dict[str, Any]:
    folder = RESULTS if name in RUNS else index.RESULTS
    return dict(json.loads((folder / f"{name}.json").read_text()))


def finetuning(name: str = "finetune") -> Results:
    return Results(stored(name)["runs"])


def paces() -> pace.Paces:
    runs = [run for file in pace.LOSSES for run in json.loads(file.read_text())["runs"]]
    return pace.Paces(stored("local-steps")["results"], Report(runs))


def tables() -> dict[tuple[Path, str], str]:
    """What each marked part of a page should hold, from the stored results."""
    return {
        (README, "headline"): headline(finetuning()),
        (README, "local steps"): paces().table(),
        (TRAINING_PAGE, "steps at a GPU's pace"): paces().table_of_steps(),
        (README, "other results"): other_results(),
        (TRAINING_PAGE, "times"): times(finetuning()),
        (TRAINING_PAGE, "steps of the small batch"): steps.table(finetuning("small-batch")),
        (TRAINING_PAGE, "whole steps"): whole_steps(),
        (TRAINING_PAGE, "many hosts"): scaling.table(stored("many-hosts")),
        (COLLECTIVES_PAGE, "conditions"): conditions(),
        (COLLECTIVES_PAGE, "sweep"): sweep.table(stored("sweep")["results"]),
        (COLLECTIVES_PAGE, "calls"): calls(),
        (COLLECTIVES_PAGE, "MPI bound"): mpi_bound(),
        (ROOT / "docs" / "reference" / "algorithms.md", "defaults"): defaults.table(),
        (index.RESULTS / "README.md", "index"): index.table(),
    }


def marked(name: str) -> re.Pattern[str]:
    """The lines between a page's comment and the next empty line."""
    return re.compile(rf"(?<=<!-- bench/run\.py readme writes: {name} -->\n).+(\n.+)*")


def markdown(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (headings, ["---"] * len(headings), *rows))


def headline(results: Results) -> str:
    """The time to the dense loss on each link. The best time and its ties are bold."""
    rows = []
    for rate in results.rates:
        alone, *_, hook, _ = results.contenders(rate)
        columns = alone, DENSE, DILOCO, hook, AUTO
        seconds = {method: results.seconds(method, rate) for method in columns if results.timed(method, rate)}
        best = min(seconds.values())
        cells = (_time_cell(seconds[method], best) if method in seconds else "not run" for method in columns)
        rows.append([rate_name(rate), *cells])
    return markdown(["link", "one machine", "Gloo", "torchft's DiLoCo", "torch's best hook", name_of(AUTO)], rows)


def _time_cell(seconds: float, best: float) -> str:
    return f"**{seconds:,.0f} s**" if seconds < TIE * best else f"{seconds:,.0f} s"


def times(results: Results) -> str:
    """Every method on every link, with the first seed."""
    cases = [("", method) for method in filter(is_alone, results.methods)]
    cases += [(rate, method) for rate in results.rates for method in results.methods_at(rate) if not is_alone(method)]
    rows = []
    for rate, method in cases:
        course, runs = results.course(method, rate, results.seeds[0]), results.timed(method, rate)
        sent, peak = (statistics.median(run[name] for run in runs) for name in ("bytes", "peak_mib"))
        figures = f"{course.seconds:,.0f}", f"{course.steps:.0f}", f"{course.pace:.1f}", megabytes(sent), f"{peak:,.0f}"
        rows.append([rate and rate_name(rate), name_of(method), *figures])
    return markdown(["link", "method", "seconds", "steps", "seconds a step", "MB a step", "peak MiB"], rows)


def step_speedup(name: str) -> float:
    return next(iter(cells_by_setting(stored(name)["results"]).values()))[0].ratio("gloo", "pycoll")


def whole_steps() -> str:
    rows = [
        [f"[{what}](../../bench/results/readme/{name}.json)", where, f"{step_speedup(name):.2f}"]
        for name, (what, where) in STEPS.items()
    ]
    return markdown(["what", "where", "speedup over Gloo"], rows)


def scores(setting: str) -> dict[str, Score]:
    """Maps each peer's name to pycoll's speedups over it."""
    comparisons = comparisons_of(stored("calls")["results"])
    return {PEERS[each.peer]: each.scores()[0] for each in comparisons if each.setting == setting}


def calls() -> str:
    rows = [
        [where, peer, f"{score.mean:.2f}", f"{score.worst.value:.2f}", score.worst.name]
        for setting, where in CALLS.items()
        for peer, score in scores(setting).items()
    ]
    return markdown(["where", "compared with", "geometric mean", "worst speedup", "worst call"], rows)


def other_results() -> str:
    rows = [[what, where, "Gloo", f"{step_speedup(name):.2f}×", ""] for name, (what, where) in STEPS.items()]
    for setting, where in CALLS.items():
        peer, score = min(scores(setting).items(), key=lambda pair: pair[1].mean)
        rows.append(["all calls", where, peer, f"{score.mean:.2f}×", f"{score.worst.value:.2f}×"])
    return markdown(["what", "where", "closest peer", "speedup", "worst call"], rows)


def mpi_bound() -> str:
    """The file has the output of several runs, each after a comment with its command."""
    rows = []
    for run in re.split(r"^# ", (index.RESULTS / "mpi-bound.txt").read_text(), flags=re.MULTILINE)[1:]:
        means = re.findall(r"geometric mean: pycoll (\S+), bound (\S+)", run)[0]
        columns = zip(*re.findall(r"us +pycoll +(\S+) +bound +(\S+)", run), strict=True)
        worst = (min(column, key=float) for column in columns)
        network = "TCP" if "btl tcp" in run else "shared memory"
        rows.append([network, "on" if "ZERO_COPY=1" in run else "off", *means, *worst])
    figures = (f"{what}: {program}" for what in ("geometric mean", "worst call") for program in ("pycoll", "bare"))
    return markdown(["Open MPI's network", "zero copy", *figures], rows)


def two_bit_losses() -> dict[str, float]:
    """Percent above dense training by task, from the training suite, which takes too long to run with the rest."""
    suite = Report(json.loads(SUITE.read_text())["runs"])
    return {task: suite.loss(task, "dense codec=elias:2") for task in ORDINARY_TASKS}


def conditions() -> str:
    document = stored("calls")
    versions = document["versions"]
    mpich = versions["mpich"].partition(", ")[2]
    return (
        f"The processor is an {document['environment']['machine']}. "
        f"The peers of the calls are {versions['openmpi']}, {mpich} and the Gloo of {versions['gloo'].split('+')[0]}."
    )


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument(
        "--stored", action="store_true", help="only write the tables and plots, from the stored results"
    )
    if not parser.parse_args().stored:
        require_hosts()
        if (place := machine.describe())["changed"] or not place["commit"]:
            fail("wanted a git checkout without uncommitted changes; commit or stash them first")
        measure(folder := ROOT / "out" / "readme" / str(place["commit"]))
        for name in RUNS:
            shutil.copy(folder / f"{name}.json", RESULTS)
        keep_only_medians(RESULTS / "calls.json")
    for (page, name), text in tables().items():
        page.write_text(marked(name).sub(text, page.read_text()))
    report.plot(dict.fromkeys(finetuning().rates, finetuning()), IMAGES / "slow-link.png")
    names = "finetune", "small-batch"
    batches = {TOKENS * stored(name)["settings"]["sequences"]: finetuning(name) for name in names}
    report.plot_gains(batches, dict(zip(batches, break_evens(), strict=True)), IMAGES / "second-machine.png")
    print(headline(finetuning()), other_results(), sep="\n\n")
