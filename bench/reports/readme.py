"""Measures every figure of the README, and writes its tables and plots. Needs root and an idle machine.

    sudo make bench-readme

The checkout must have no uncommitted changes, so that the commit in the result files is the code that ran. The files
go to bench/results/readme. An interrupted run resumes from out/readme, unless the commit has changed.
"""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

from collectives import defaults
from collectives.everyday.plan import PEERS
from collectives.everyday.results import comparisons_of, faults_of
from harness import BENCH, ROOT, machine
from harness.command import fail, parser_of
from harness.document import write
from harness.hosts import bits, require_hosts
from training.finetune import report, steps
from training.finetune.results import DELAY, DENSE, DILOCO, GLOBAL_BATCH, Results, name_of, rate_name
from training.finetune.runs import TURNS
from training.suite.report import Report
from training.suite.tasks import ORDINARY_TASKS
from workloads import scaling
from workloads.results import cells_by_setting

from reports import index

RESULTS, IMAGES = BENCH / "results" / "readme", ROOT / "docs" / "images"
FINETUNE = "slow_link --model distilbert/distilgpt2 --seeds 0 --timeout 3000 --rates 20mbit 100mbit 1gbit"
RUNS = {
    "finetune": (
        f"{FINETUNE} 2500kbit --dense-from 20mbit --sequences 8 --codecs auto auto+delay --powersgd-ranks 1 2 4 16 "
        "--repeat 100mbit 20mbit 2500kbit"
    ),
    "small-batch": f"{FINETUNE} --gain --steps 9 --codecs auto",
    "calls": "ordinary --settings shm2,mpi,10gbit,2x4-mpi --arrays numpy-float32 --runs 3",
    "fsdp": "apps --settings 2x4 --workloads fsdp_step",
    "ddp": "apps --settings hosts --workloads ddp_step",
}
CALLS = {
    "shm2": ("All calls in shared memory", "2 ranks"),
    "2x4-mpi": ("All calls over MPI", "2 hosts of 4 ranks, 200 Mbit/s"),
    "10gbit": ("All calls over MPI", "2 hosts, 10 Gbit/s"),
}
SUITE = BENCH / "results" / "training-suite.json"
SMALL_BATCH_TRAINING = BENCH / "results" / "finetune-small-batch.json"  # RUNS times only its steps.
README, TRAINING_PAGE = ROOT / "README.md", ROOT / "docs" / "performance" / "training.md"
OVERVIEW = ROOT / "docs" / "performance.md"
MANY_HOSTS, RANKS = BENCH / "results" / "many-hosts.json", BENCH / "results" / "ranks.json"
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
    """Whether the file has the last job: the delay's last turn, or that of the last codec on the slowest link."""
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
    return dict(json.loads((RESULTS / f"{name}.json").read_text()))


def finetuning(name: str = "finetune") -> Results:
    return Results(stored(name)["runs"])


def tables() -> dict[tuple[Path, str], str]:
    """What each marked part of a page should hold, from the stored results."""
    return {
        (README, "headline"): headline(finetuning()),
        (README, "other results"): other_results(),
        (TRAINING_PAGE, "times"): finetuning().table(),
        (TRAINING_PAGE, "steps"): steps.table(finetuning(), ["20mbit"]),
        (TRAINING_PAGE, "steps of the small batch"): steps.table(finetuning("small-batch")),
        (OVERVIEW, "conditions"): conditions(),
        (TRAINING_PAGE.with_name("hosts.md"), "many hosts"): scaling.table(json.loads(MANY_HOSTS.read_text())),
        (ROOT / "docs" / "algorithms.md", "defaults"): defaults.table(),
        (index.RESULTS / "README.md", "index"): index.table(),
    }


def marked(name: str) -> re.Pattern[str]:
    """The lines between a page's comment and the next empty line."""
    return re.compile(rf"(?<=<!-- bench/run\.py readme writes: {name} -->\n).+(\n.+)*")


def headline(results: Results) -> str:
    lines = ["| link | one machine | Gloo | torchft's DiLoCo | torch's best hook | pycoll |", "| --- " * 6 + "|"]
    for rate in results.rates:
        alone, *_, hook, own = ran = results.contenders(rate)
        times = {method: results.seconds(method, rate) for method in ran}
        notes = {alone: "global batch" * (alone == GLOBAL_BATCH), hook: name_of(hook).replace(" hook", "")}
        notes |= {own: name_of(own)}
        cells = []
        for method in alone, DENSE, DILOCO, hook, own:
            cell = _time_cell(times[method], min(times.values())) if method in times else "not run"
            cells.append(f"{cell} ({notes[method]})" if notes.get(method) else cell)
        if results.timed(DELAY, rate):
            cells[-1] += f"; {_time_cell(results.seconds(DELAY, rate), min(times.values()))} with `delay=1`"
        lines.append(f"| {rate_name(rate)} | {' | '.join(cells)} |")
    return "\n".join(lines)


def _time_cell(seconds: float, best: float) -> str:
    return f"**{seconds:,.0f} s**" if seconds < TIE * best else f"{seconds:,.0f} s"


def other_results() -> str:
    found, rows = {name: stored(name) for name in RUNS}, []
    for name, what, where in (
        ("fsdp", "An FSDP2 step with little compute", "2 hosts of 4 ranks, 100 Mbit/s"),
        ("ddp", "An uncompressed DDP step", "2 hosts, 1 Gbit/s"),
    ):
        cell = next(iter(cells_by_setting(found[name]["results"]).values()))[0]
        rows.append((name, what, where, "Gloo", f"**{cell.ratio('gloo', 'pycoll'):.2f}×**"))
    comparisons = comparisons_of(found["calls"]["results"])
    for setting, (what, where) in CALLS.items():
        scores = {each.peer: each.scores()[0] for each in comparisons if each.setting == setting}
        peer, score = min(scores.items(), key=lambda pair: pair[1].mean)
        rows.append(("calls", what, where, PEERS[peer], f"**{score.mean:.2f}×**; worst call {score.worst.value:.2f}×"))
    lines = ["| what | where | closest peer | pycoll |", "| --- | --- | --- | --- |"]
    lines += [f"| [{what}](bench/results/readme/{name}.json) | {' | '.join(cells)} |" for name, what, *cells in rows]
    return "\n".join(lines)


def two_bit_losses() -> dict[str, float]:
    """Percent above dense training by task, from the training suite, which takes too long to run with the rest."""
    suite = Report(json.loads(SUITE.read_text())["runs"])
    return {task: suite.loss(task, "dense codec=elias:2") for task in ORDINARY_TASKS}


def conditions() -> str:
    found = {name: stored(name) for name in RUNS}
    place = found["calls"]["environment"]
    builds = found["finetune"]["environment"]["torch"], *(found[name]["versions"]["torch"] for name in ("fsdp", "ddp"))
    torch = " or ".join(dict.fromkeys(build.partition("+")[0] for build in builds))
    mpi = re.findall(r"\d+\.\d+\.\d+", found["calls"]["versions"]["openmpi"])
    commits = list(dict.fromkeys(document["environment"]["commit"][:7] for document in found.values()))
    return (
        f"The README's tables were measured at commit{'s' * (len(commits) > 1)} {', '.join(commits)} "
        f"on {place['cores']} cores of an {place['machine']}, "
        f"with torch {torch}, mpi4py {mpi[0]} and Open MPI {mpi[1]}."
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
    losses = Report(json.loads(RANKS.read_text())["runs"])
    scaling.plot(json.loads(MANY_HOSTS.read_text()), losses, IMAGES / "many-hosts.png")
    print(headline(finetuning()), other_results(), sep="\n\n")
