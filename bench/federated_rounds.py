"""Time of a federated round without training, compared with Flower. Needs root.

    make bench-federated
    sudo .venv/bin/python bench/federated_rounds.py fast many --json out/federated-rounds.json

Cases: fast, 8 clients and 25 M parameters without a limit; slow, the same at 100 Mbit/s for each host; many, 25 to 200
clients and 10,000 parameters; large, one client and 2.05 GiB, which needs 20 GB of memory. The server has a host of its
own, and all use TLS. A time is the median of the rounds after the first, and each round's result is checked. The exit
code is 1 if a target is missed.

JSON: {"schema": "pycoll-federated-rounds/1", "environment", "results": [{"case", "library", "clients", "parameters",
"seconds", "rounds", "peak MiB"}]}
"""

from __future__ import annotations

import statistics
import sys
from typing import Any

from federations import start
from harness.command import parser_with_json
from harness.document import save
from harness.hosts import Hosts
from harness.targets import Targets
from tabulate import tabulate

COUNT, CLIENTS = 25_000_000, 8
SETTINGS: dict[str, dict[str, Any]] = {
    "Flower": {},
    "pycoll": {"method": {}},
    "pycoll, with a state file": {"method": {}, "saves": True},
    "pycoll, int8 up": {"method": {"codec": "int8"}},
    "pycoll, int8 both ways": {"method": {"codec": "int8", "downlink": "int8"}},
}
Row = dict[str, Any]


def measure(case: str, library: str, clients: int, count: int, rounds: int, rate: str = "none") -> Row:
    places = [1 + client % CLIENTS for client in range(clients)]
    job = {"count": count, "rounds": rounds, **SETTINGS[library]}
    with Hosts(1 + max(places), rate) as hosts:
        found = start.run(hosts, "flower" if library == "Flower" else "own", job, places, 1200)
    wanted = [(1 + clients) / 2 * (1 + round) for round in range(rounds)]
    pairs = zip(found["scores"], wanted, strict=True)
    if any(abs(got / want - 1) > 1e-4 for ends, want in pairs for got in ends):
        sys.exit(f"{library} has the parameters {found['scores']}, wanted {wanted}")
    row = {"case": case, "library": f"{library} {found.get('version', '')}".strip(), "clients": clients}
    row |= {"parameters": count, "seconds": statistics.median(found["seconds"][1:]), "rounds": found["seconds"]}
    print(f"{case}, {library}, {clients} clients: {row['seconds']:.3g} s", file=sys.stderr, flush=True)
    return row | {"peak MiB": found["peak MiB"]}


def fast(targets: Targets) -> list[Row]:
    peer, own, saving = (measure("fast", library, CLIENTS, COUNT, 4) for library in list(SETTINGS)[:3])
    targets.check("without a limit: times as fast as Flower", peer["seconds"] / own["seconds"], least=3)
    targets.check("the server's peak memory over Flower's", own["peak MiB"] / peer["peak MiB"], most=1 / 3)
    return [peer, own, saving]


def slow(targets: Targets) -> list[Row]:
    libraries = "Flower", "pycoll, int8 up", "pycoll, int8 both ways"
    peer, up, both = (measure("slow", library, CLIENTS, COUNT, 2, "100mbit") for library in libraries)
    targets.check("100 Mbit/s, int8 both ways: times as fast as Flower", peer["seconds"] / both["seconds"], least=3)
    return [peer, up, both]


def many(targets: Targets) -> list[Row]:
    rows = [measure("many", "pycoll", clients, 10_000, 30) for clients in (25, 50, 100, 200)]
    each = [row["seconds"] / row["clients"] for row in rows]
    targets.check("a round's time for each client, at 200 over that at 25", each[-1] / each[0], most=1.5)
    return rows


def large(targets: Targets) -> list[Row]:
    return [measure("large", "pycoll", 1, 550_000_000, 2)]


CASES = {case.__name__: case for case in (fast, slow, many, large)}


def main() -> None:
    parser = parser_with_json(__doc__)
    parser.add_argument("cases", nargs="*", metavar="CASE", help="fast, slow, many or large (default: all but large)")
    args, targets = parser.parse_args(), Targets()
    cases = args.cases or list(CASES)[:-1]
    if unknown := set(cases) - set(CASES):
        parser.error(f"{unknown.pop()!r} is not one of {', '.join(CASES)}")
    start.check_machine(bool({"fast", "slow"} & set(cases)))
    results = [row for case in cases for row in CASES[case](targets)]
    print(tabulate([{name: row[name] for name in row if name != "rounds"} for row in results], "keys"))
    save(args.json, "pycoll-federated-rounds/1", results=results)
    targets.exit()


if __name__ == "__main__":
    main()
