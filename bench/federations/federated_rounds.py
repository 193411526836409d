"""Time and server memory of a federated round, compared with Flower's SuperLink and SuperNodes. Needs root.

    make bench-federated
    sudo .venv/bin/python bench/run.py federated_rounds fast training --json out/federated-rounds.json

Cases: fast, rounds without training on unlimited links; slow, the same at 100 Mbit/s for each host; training and
slow-training, the same two with an epoch of SGD on Fashion-MNIST; many, 25 to 200 clients and 10,000 parameters; large,
one client and 2.05 GiB, which needs 20 GB of memory. The server has a host of its own, and all use TLS. A time is the
median of the rounds after the first, and each round's result is checked. The exit code is 1 if a target is missed.

Flower keeps its state in memory, and its SuperExec polls every 0.25 s instead of every second. Its node authentication,
client evaluation, telemetry and installations are off. Its memory is summed over SuperLink, SuperExec and ServerApp.

JSON: {"schema": "pycoll-federated-rounds/1", "environment", "results": [{"case", "library", "clients", "parameters",
"seconds", "rounds", "peak MiB", "with spooled files"}]}. Training adds "test loss", and SuperLink adds "phases".
"""

import argparse
import statistics
import sys
import tempfile
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from harness.command import fail, parser_with_json
from harness.document import save
from harness.hosts import Hosts
from harness.targets import Targets
from tabulate import tabulate

from federations import start
from federations.tasks import Job, Training
from pycoll.cli.values import count

HOSTS = 8  # More clients than this share hosts.
#: Each has its name in the results, its system in start.run(), and its settings.
SYSTEMS: dict[str, tuple[str, str, Job]] = {
    "superlink": ("Flower {version}, SuperLink", "superlink", {}),
    "start-server": ("Flower {version}, start_server", "flower", {}),
    "pycoll": ("pycoll, with a state file", "own", {"saves": True}),
    "stateless": ("pycoll", "own", {}),
    "int8-up": ("pycoll, int8 up", "own", {"saves": True, "method": {"codec": "int8"}}),
    "int8": ("pycoll, int8 both ways", "own", {"saves": True, "method": {"codec": "int8", "downlink": "int8"}}),
}
Row = dict[str, Any]


def measure(case: str, name: str, clients: int, job: Job, rate: str = "none") -> Row:
    library, system, settings = SYSTEMS[name]
    places = [1 + client % HOSTS for client in range(clients)]
    with Hosts(1 + max(places), rate) as hosts:
        found = start.run(hosts, system, job | settings, places, 600 + 300 * job["rounds"])
    library, scores = library.format(version=found.pop("version", "")), found.pop("scores")
    if "shards" in job:
        found["test loss"] = scores
    else:
        wanted = [[(1 + clients) / 2 * (1 + round)] * 2 for round in range(job["rounds"])]
        if not np.allclose(scores, wanted, rtol=1e-4):
            sys.exit(f"{library} has the parameters {scores}, wanted {wanted}")
    row = {"case": case, "library": library, "clients": clients, "parameters": job["count"], **found}
    row |= {"seconds": statistics.median(found["seconds"][1:]), "rounds": found["seconds"]}
    print(f"{case}, {library}, {clients} clients: {row['seconds']:.3g} s", file=sys.stderr, flush=True)
    return row


def check_training(rows: dict[str, Row]) -> None:
    """All train on the same batches, so only rounding separates the losses of those that send float32."""
    exact = [row["test loss"] for name, row in rows.items() if "method" not in SYSTEMS[name][2]]
    for row in rows.values():
        if not row["test loss"][-1] < row["test loss"][0]:
            sys.exit(f"{row['library']} has the test losses {row['test loss']}, wanted them to fall")
    if not all(np.allclose(losses, exact[0], rtol=1e-3) for losses in exact):
        sys.exit(f"the systems have the test losses {exact}, wanted the same")


def compare(case: str, args: argparse.Namespace, targets: Targets) -> list[Row]:
    rate, rounds = ("100mbit", 1) if case.startswith("slow") else ("none", 3)
    job = {"count": args.parameters, "rounds": 1 + (args.rounds or rounds)}
    with tempfile.TemporaryDirectory() as folder:
        if case.endswith("training"):
            try:
                Training.write_shards(Path(folder), args.clients)
            except FileNotFoundError as error:
                fail(f"{error.filename} is missing (Debian: apt-get install dataset-fashion-mnist)")
            job["shards"] = folder
        rows = {name: measure(case, name, args.clients, job, rate) for name in args.systems}
    if "shards" in job:
        check_training(rows)
    if (peer := rows.get("superlink")) and (own := rows.get("pycoll")):
        least = 3 if case == "fast" else 1
        targets.check(f"{case}: times as fast as Flower", peer["seconds"] / own["seconds"], least=least)
        targets.check(f"{case}: the server's peak RSS over Flower's", own["peak MiB"] / peer["peak MiB"], most=1 / 3)
    return list(rows.values())


def many(args: argparse.Namespace, targets: Targets) -> list[Row]:
    rows = [measure("many", "stateless", clients, {"count": 10_000, "rounds": 30}) for clients in (25, 50, 100, 200)]
    each = [row["seconds"] / row["clients"] for row in rows]
    targets.check("a round's time for each client, at 200 over that at 25", each[-1] / each[0], most=1.5)
    return rows


def large(args: argparse.Namespace, targets: Targets) -> list[Row]:
    return [measure("large", "stateless", 1, {"count": 550_000_000, "rounds": 2})]


COMPARISONS = {case: partial(compare, case) for case in ("fast", "slow", "training", "slow-training")}
CASES = COMPARISONS | {"many": many, "large": large}


def main() -> None:
    parser = parser_with_json(__doc__)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=f"{', '.join(CASES)} (default: all but large)")
    add = parser.add_argument_group("all cases but many and large").add_argument
    add("--systems", nargs="+", choices=SYSTEMS, default=["superlink", "pycoll", "int8"], help="what to measure")
    add("--clients", type=count, default=4, help="number of clients")
    add("--parameters", type=count, default=10_000_000, help="size of the model")
    add("--rounds", type=count, help="rounds after the warm-up round (default: 3, or 1 at 100 Mbit/s)")
    args, targets = parser.parse_args(), Targets()
    cases = args.cases or list(CASES)[:-1]
    if unknown := set(cases) - set(CASES):
        parser.error(f"{unknown.pop()!r} is not one of {', '.join(CASES)}")
    start.check_machine(bool(COMPARISONS.keys() & cases) and any(SYSTEMS[name][1] != "own" for name in args.systems))
    results = [row for case in cases for row in CASES[case](args, targets)]
    print(tabulate([{name: row[name] for name in row if np.isscalar(row[name])} for row in results], "keys"))
    save(args.json, "pycoll-federated-rounds/1", results=results)
    targets.exit()
