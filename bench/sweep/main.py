"""Every feature through each interface, at three sizes, beside its closest peer or a bound. Needs root.

    sudo make bench-sweep
    sudo .venv/bin/python bench/run.py sweep --groups optimizers systems --only PSOptimizer snapshot

pycoll and the peer take turns in the same processes, with their defaults, and every result is checked. A time is the
median of the slowest rank's. Jobs have two ranks: on one host, and on two emulated hosts at 1 Gbit/s. The group "calls"
has the geometric means of bench/run.py ordinary.

{"schema": "pycoll-sweep/1", "environment",
"results": [{"feature", "place", "peer", "unit", "size", "seconds", "peer_seconds"}]}
"""

import json
import statistics
import sys
import tempfile
from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Any

from collectives import ordinary
from collectives.everyday.plan import PEERS
from collectives.everyday.results import comparisons_of, faults_of
from harness import ROOT
from harness.command import fail, parser_with_json, say
from harness.document import save
from harness.hosts import Hosts, as_ranks, output_of, require_hosts, run_on_each
from harness.launch import ONE_THREAD, PYCOLL, rank_command
from workloads.keras_steps import VARIABLES as TENSORFLOW

from sweep import commands, report
from sweep.features import row_of

SCHEMA = "pycoll-sweep/1"
ONE_HOST, TWO_HOSTS, TIMEOUT = "one host", "1 Gbit/s", 900
PLACES = dict.fromkeys(("arrays", "backend", "optimizers"), (ONE_HOST, TWO_HOSTS))
PLACES |= {"keras_fit": (ONE_HOST,), "systems": (ONE_HOST,)}
GROUPS = "calls", *PLACES, "commands"
CALL_PLACES = {"shm2": ONE_HOST, "tcp": "TCP on loopback", "mpi": "MPI on loopback", "10gbit": "MPI at 10 Gbit/s"}


def calls() -> Iterator[dict[str, Any]]:
    with tempfile.TemporaryDirectory() as folder:
        options = (
            f"--settings {','.join(CALL_PLACES)} --peers openmpi --arrays numpy-float32 --sizes 360,720000,7200000"
        )
        document = ordinary.measure(ordinary.parse([*options.split(), "--json", f"{folder}/calls.json"]))
    if faults := faults_of(document):
        fail(faults[0])
    for comparison in comparisons_of(document["results"]):
        for size, its in groupby((each for each in comparison.ratios if each.nbytes), lambda each: each.nbytes):
            pairs = [(each.ours_us or 0, each.theirs_us or 0) for each in its]
            own, theirs = (statistics.geometric_mean(column) / 1e6 for column in zip(*pairs, strict=True))
            place = CALL_PLACES[comparison.setting]
            yield row_of("all calls", PEERS[comparison.peer], "bytes", size, own, theirs, place=place)


def on_ranks(group: str, place: str, words: Sequence[str]) -> Iterator[dict[str, Any]]:
    is_keras = group == "keras_fit"
    python = ROOT / ".venv-keras" / "bin" / "python" if is_keras else sys.executable
    command = rank_command("sweep/rank.py", group, *words, python=python)
    variables = ONE_THREAD | {"GLOO_SOCKET_IFNAME": "eth0"} | (TENSORFLOW if is_keras else {})
    with Hosts(1) if place == ONE_HOST else Hosts(2, "1gbit") as hosts:
        lines = [[*PYCOLL, "run", "-q", "-n", "2", *command]] if place == ONE_HOST else as_ranks(hosts, [command] * 2)
        output = output_of(f"{group} on {place}", run_on_each(hosts, lines, TIMEOUT, variables))
    return (json.loads(line) | {"place": place} for line in output.splitlines() if line.startswith("{"))


def rows_of(group: str, words: Sequence[str]) -> list[dict[str, Any]]:
    if group == "calls":
        return list(calls())
    if group == "commands":
        return [row | {"place": ONE_HOST} for row in commands.rows()]
    rows = [row for place in PLACES[group] for row in on_ranks(group, place, words)]
    order = list(dict.fromkeys(row["feature"] for row in rows))
    return sorted(rows, key=lambda row: order.index(row["feature"]))


def main() -> None:
    parser = parser_with_json(__doc__)
    parser.add_argument("--groups", nargs="+", choices=GROUPS, default=GROUPS, help="of features")
    parser.add_argument("--only", nargs="+", default=[], metavar="WORD", help="in the names of a job's features")
    args, results = parser.parse_args(), []
    require_hosts()
    for group in args.groups:
        results += (rows := rows_of(group, args.only))
        say(f"{report.table(rows)}\n")
        save(args.json, SCHEMA, results=results)
