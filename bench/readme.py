"""Measures every figure of the README, and writes its table and its plot. Needs root and an idle machine.

    sudo make bench-readme

The checkout must have no uncommitted changes, so that the commit in the result files is the code that ran. The files
go to bench/results/readme. The training run needs Debian's dataset-fashion-mnist.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from collectives.everyday.results import comparisons_of, faults_of
from harness import BENCH, ROOT, machine
from harness.command import fail, parser_of
from harness.hosts import require_hosts
from training.dense_loss import GLOO, seconds_to_dense_loss
from workloads.results import cells_by_setting

RESULTS, PLOT = BENCH / "results" / "readme", ROOT / "docs" / "images" / "slow-link.png"
RUNS = {
    "calls": "ordinary.py --settings shm2,mpi,2x4-mpi --arrays numpy-float32 --peers openmpi --runs 3",
    "fsdp": "apps.py --settings 2x4 --workloads fsdp_step",
    "ddp": "apps.py --settings hosts --workloads ddp_step",
    "slow-link": "slow_link.py --plot {folder}/plot.png",
}
TABLE = re.compile(r"^\| what \| beside \| .*\n(\|.*\n)+\n.*\n", re.MULTILINE)


def measure(folder: Path) -> None:
    for name, line in RUNS.items():
        script, *options = line.format(folder=folder).split()
        file = folder / f"{name}.json"
        # A benchmark's status also counts its speed targets, so only its file tells whether the results are right.
        subprocess.run([sys.executable, BENCH / script, *options, "--json", file], timeout=3600)
        document = json.loads(file.read_text()) if file.exists() else {"failures": ["it wrote no results"]}
        if faults := (faults_of(document) if name == "calls" and file.exists() else document.get("failures")):
            fail(f"{script} failed: {faults[0]}")


def table() -> str:
    """The README's table and the line below it, from the stored results."""
    found = {name: json.loads((RESULTS / f"{name}.json").read_text()) for name in RUNS}
    calls = {each.setting: each.scores()[0] for each in comparisons_of(found["calls"]["results"])}
    steps = {name: next(iter(cells_by_setting(found[name]["results"]).values()))[0] for name in ("fsdp", "ddp")}
    curves = found["slow-link"]["curves"]

    def of_calls(setting: str) -> str:
        return f"**{calls[setting].mean:.2f}×**; worst call {calls[setting].worst.value:.2f}×"

    def seconds(method: str) -> float:
        return seconds_to_dense_loss(curves, method)

    dense, ours = seconds(GLOO), seconds('codec="auto"')
    training = f"**{dense / ours:.1f}×**: {ours:.1f} s against {dense:.1f} s, or {seconds('Gloo, fp16 hook'):.1f} s"
    fsdp, ddp = (f"**{cell.ratio('gloo', 'pycoll'):.2f}×**" for cell in steps.values())
    rows = [
        ("slow-link", 'Training to a loss with `codec="auto"`', "2 hosts, 100 Mbit/s", f"{training} with fp16"),
        ("fsdp", "An FSDP2 step with little compute", "2 hosts of 4 ranks, 100 Mbit/s", fsdp),
        ("ddp", "An uncompressed DDP step", "2 hosts, 1 Gbit/s", ddp),
        ("calls", "All calls in shared memory", "2 ranks", of_calls("shm2")),
        ("calls", "All calls over MPI", "2 hosts of 4 ranks, 200 Mbit/s", of_calls("2x4-mpi")),
        ("calls", "All calls over MPI", "2 ranks, loopback", of_calls("mpi")),
    ]
    lines = ["| what | beside | where | pycoll's speed |", "| --- | --- | --- | --- |"]
    for name, what, where, result in rows:
        peer = "mpi4py" if name == "calls" else "Gloo"
        lines.append(f"| [{what}](bench/results/readme/{name}.json) | {peer} | {where} | {result} |")
    return "\n".join([*lines, "", conditions(found), ""])


def conditions(found: dict[str, Any]) -> str:
    place, torch = found["calls"]["environment"], found["slow-link"]["environment"]["torch"]
    mpi = re.findall(r"\d+\.\d+\.\d+", found["calls"]["versions"]["openmpi"])
    return (
        f"Measured at commit {place['commit'][:7]} on {place['cores']} cores of an {place['machine']}, with torch "
        f"{torch.partition('+')[0]}, mpi4py {mpi[0]} and Open MPI {mpi[1]}."
    )


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--stored", action="store_true", help="only write the table, from the stored results")
    if not parser.parse_args().stored:
        require_hosts()
        if (place := machine.describe())["changed"] or not place["commit"]:
            fail("wanted a git checkout without uncommitted changes; commit or stash them first")
        with tempfile.TemporaryDirectory() as folder:
            measure(Path(folder))
            shutil.move(Path(folder, "plot.png"), PLOT)
            shutil.copytree(folder, RESULTS, dirs_exist_ok=True)
            RESULTS.chmod(0o755)
    readme = ROOT / "README.md"
    readme.write_text(TABLE.sub(lambda _: table(), readme.read_text()))
    print(table())


if __name__ == "__main__":
    main()
