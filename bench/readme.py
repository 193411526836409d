"""Measures every figure of the README, and writes its tables and its plot. Needs root and an idle machine.

    sudo make bench-readme

The checkout must have no uncommitted changes, so that the commit in the result files is the code that ran. The files
go to bench/results/readme. An interrupted run resumes from out/readme, unless the commit has changed.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

from collectives.everyday.plan import PEERS
from collectives.everyday.results import comparisons_of, faults_of
from harness import BENCH, ROOT, machine
from harness.command import fail, parser_of
from harness.document import write
from harness.hosts import require_hosts
from training.finetune.results import ALONE, DENSE, Results, name_of, rate_name
from training.suite.report import Report
from training.suite.tasks import ORDINARY_TASKS
from workloads.results import cells_by_setting

RESULTS, PLOT = BENCH / "results" / "readme", ROOT / "docs" / "images" / "slow-link.png"
RUNS = {
    "finetune": "slow_link.py --model distilbert/distilgpt2 --plot {folder}/plot.png",
    "calls": "ordinary.py --settings shm2,mpi,10gbit,2x4-mpi --arrays numpy-float32 --runs 3",
    "fsdp": "apps.py --settings 2x4 --workloads fsdp_step",
    "ddp": "apps.py --settings hosts --workloads ddp_step",
}
CALLS = {
    "shm2": ("All calls in shared memory", "2 ranks"),
    "2x4-mpi": ("All calls over MPI", "2 hosts of 4 ranks, 200 Mbit/s"),
    "10gbit": ("All calls over MPI", "2 hosts, 10 Gbit/s"),
}
SUITE = BENCH / "results" / "2027-01-02-training-suite.json"
TRAINING_PAGE = ROOT / "docs" / "performance" / "training.md"
TRAINING_TABLE = re.compile(r"^\| link \| method \| .*(\n\|.*)+", re.MULTILINE)
TABLE = re.compile(r"^\| what \| where \| .*\n(\|.*\n)+\n.*\n", re.MULTILINE)


def measure(folder: Path) -> None:
    for name, line in RUNS.items():
        script, *options = line.format(folder=folder).split()
        file = folder / f"{name}.json"
        # The fine-tuning resumes its own file, and draws the plot last.
        last = folder / "plot.png" if name == "finetune" else file
        if not last.exists():
            subprocess.run([sys.executable, BENCH / script, *options, "--json", file], timeout=4 * 3600)
        # A benchmark's status also counts its speed targets, so only its file tells whether the results are right.
        document = json.loads(file.read_text()) if last.exists() else {"failures": ["it did not finish"]}
        if faults := (faults_of(document) if name == "calls" and file.exists() else document.get("failures")):
            fail(f"{script} failed: {faults[0]}; to repeat it, delete {file}")


def keep_only_medians(file: Path) -> None:
    """With each block's range and counts, three runs of every call would be too large to keep."""
    document = json.loads(file.read_text())
    for result in document["results"]:
        result["pycoll"] = {key: result["pycoll"][key] for key in ("us", "wrong")}
        for peer in result.keys() & PEERS.keys():
            result[peer] = {key: result[peer][key] for key in ("us", "wrong", "cannot") if result[peer].get(key)}
    write(file, document)


def finetuning() -> Results:
    return Results(json.loads((RESULTS / "finetune.json").read_text())["runs"])


def table() -> str:
    """The README's table and the line below it, from the stored results."""
    found = {name: json.loads((RESULTS / f"{name}.json").read_text()) for name in RUNS}
    rows = [("finetune", *row) for row in training_rows(finetuning())]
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
    return "\n".join([*lines, loss_row(), "", conditions(found), ""])


def training_rows(results: Results) -> list[tuple[str, str, str, str]]:
    rows = []
    for rate in results.rates:
        peer = results.closest_peer(rate)
        closest, dense, alone = (f"{results.speedup(each, rate):.2f}×" for each in (peer, DENSE, ALONE))
        speed = f"**{closest}**; {dense} beside plain Gloo, {alone} beside one machine"
        rows.append(("Fine-tuning distilgpt2 with `--codec auto`", f"2 hosts, {rate_name(rate)}", name_of(peer), speed))
    return rows


def loss_row() -> str:
    """From the training suite, which takes too long to run with the rest."""
    report = Report(json.loads(SUITE.read_text())["runs"])
    losses = {task: report.loss(task, "dense codec=elias:2") for task in ORDINARY_TASKS}
    worst = max(losses, key=losses.__getitem__)
    span = f"**{round(min(losses.values()), 1) + 0:.1f} to {losses[worst]:.1f} % higher**; worst task: {worst}"
    what = f"[Held-out loss at two bits, on {len(losses)} small tasks]({SUITE.relative_to(ROOT)})"
    return f"| {what} | 2 or 4 hosts | dense training | {span} |"


def conditions(found: dict[str, Any]) -> str:
    place, torch = found["calls"]["environment"], found["finetune"]["environment"]["torch"]
    mpi = re.findall(r"\d+\.\d+\.\d+", found["calls"]["versions"]["openmpi"])
    places = [*found["finetune"]["runs"], *(document["environment"] for document in found.values())]
    commits = list(dict.fromkeys(each["commit"][:7] for each in places if "commit" in each))
    return (
        f"Speeds were measured at commit{'s' * (len(commits) > 1)} {', '.join(commits)} "
        f"on {place['cores']} cores of an {place['machine']}, "
        f"with torch {torch.partition('+')[0]}, mpi4py {mpi[0]} and Open MPI {mpi[1]}."
    )


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--stored", action="store_true", help="only write the table, from the stored results")
    if not parser.parse_args().stored:
        require_hosts()
        if (place := machine.describe())["changed"] or not place["commit"]:
            fail("wanted a git checkout without uncommitted changes; commit or stash them first")
        measure(folder := ROOT / "out" / "readme" / str(place["commit"]))
        shutil.copy(folder / "plot.png", PLOT)
        for name in RUNS:
            shutil.copy(folder / f"{name}.json", RESULTS)
        keep_only_medians(RESULTS / "calls.json")
    readme = ROOT / "README.md"
    readme.write_text(TABLE.sub(lambda _: table(), readme.read_text()))
    TRAINING_PAGE.write_text(TRAINING_TABLE.sub(lambda _: finetuning().table(), TRAINING_PAGE.read_text()))
    print(table())


if __name__ == "__main__":
    main()
