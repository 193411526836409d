"""Ring and tree all-reduce over the MPI transport, beside Open MPI forced to the same algorithm or the nearest.

    .venv/bin/python bench/run.py mpi_algorithms --json out/mpi-algorithms.json

Open MPI has a ring and a segmented ring, of which the one that leaves pycoll less of a lead counts. It has no double
binary tree, so the tree's peer is a segmented reduce and broadcast on one binary tree. All ranks are on this machine,
and Open MPI uses shared memory or TCP on loopback. Inputs are written before each call, and results are checked.
A figure is mpi4py's median time over pycoll's. The exit code is 1 if a target is missed.

{"schema": "pycoll-mpi-algorithms/1", "environment", "settings",
 "results": [{"network", "ranks", "algo", "peer", "version", "bytes", "pycoll_us", "mpi4py_us"}]}
"""

import argparse
import itertools
import json
import os
import statistics
import subprocess
import sys
from pathlib import Path
from typing import Any

from harness import machine
from harness.calls import Cell, Timer
from harness.command import fail, parser_with_json, say, sizes
from harness.document import save, settings_of
from harness.launch import AS_ROOT, ONE_THREAD, OPEN_MPI_OPTIONS, OVERSUBSCRIBED, rank_command
from harness.libraries import Mpi4py, Pycoll
from harness.targets import Targets

NETWORKS = {"shm": {"btl": "sm,self"}, "tcp": {"btl": "tcp,self", "btl_tcp_if_include": "lo"}}
SEGMENT_BYTES = 256 << 10
#: The parameters of Open MPI's component coll/tuned for the peers of each algorithm.
PEERS = {
    "ring": {"ring": {"allreduce_algorithm": 4}, "segmented ring": {"allreduce_algorithm": 5}},
    "tree": {
        "binary tree": {
            **{"allreduce_algorithm": 2, "reduce_algorithm": 4, "bcast_algorithm": 5},
            **{f"{call}_algorithm_segmentsize": SEGMENT_BYTES for call in ("reduce", "bcast")},
        }
    },
}


def run_rank(args: argparse.Namespace) -> None:
    import pycoll

    theirs, comm, (algo,) = Mpi4py(), pycoll.init(transport="mpi"), args.algos
    timer, rows = Timer({"pycoll": Pycoll(comm, algo), "mpi4py": theirs}, lambda x: comm.allreduce(x, "max")), []
    for nbytes in args.sizes:
        found = timer.measure(Cell("numpy-float32", nbytes, "allreduce"), args.seconds)
        if wrong := [name for name, each in found.items() if each["wrong"]]:
            raise SystemExit(f"{wrong[0]} got a wrong result for {nbytes} bytes")
        rows.append({"version": theirs.version, "bytes": nbytes, **{f"{name}_us": found[name]["us"] for name in found}})
    if comm.rank == 0:
        print(json.dumps(rows))


def measure(args: argparse.Namespace, network: str, ranks: int, algo: str, peer: str) -> list[dict[str, Any]]:
    forced = {f"coll_tuned_{name}": value for name, value in PEERS[algo][peer].items()}
    parameters = {"pml": "ob1", "coll": "^han", "coll_tuned_use_dynamic_rules": 1, **NETWORKS[network], **forced}
    variables = {f"OMPI_MCA_{name}": str(value) for name, value in parameters.items()} | AS_ROOT | ONE_THREAD
    is_crowded = ranks > len(machine.cores())
    variables |= OVERSUBSCRIBED["openmpi"] if is_crowded else {}
    options = ["--algos", algo, "--sizes", ",".join(map(str, args.sizes)), "--seconds", args.seconds]
    mpirun = [str(Path(sys.prefix, "bin", "mpirun")), "-n", str(ranks), *(OPEN_MPI_OPTIONS if is_crowded else ())]
    line = [*mpirun, *rank_command("run.py", "mpi_algorithms", *options)]
    done = subprocess.run(line, env=os.environ | variables, capture_output=True, text=True, timeout=600, check=False)
    if done.returncode:
        fail(f"mpirun failed: {done.stdout}{done.stderr}")
    job = {"network": network, "ranks": ranks, "algo": algo, "peer": peer}
    return [job | row for row in json.loads(done.stdout.splitlines()[-1])]


def main() -> None:
    parser, targets, results, means = parser_with_json(__doc__), Targets(), [], {}
    parser.add_argument("--networks", nargs="+", choices=NETWORKS, default=list(NETWORKS), help="Open MPI's")
    parser.add_argument("--ranks", nargs="+", type=int, default=[2, 4], help="the sizes of the jobs")
    parser.add_argument("--algos", nargs="+", choices=PEERS, default=list(PEERS), help="pycoll's")
    parser.add_argument("--sizes", type=sizes, default="1M,4M,16M,64M", help="of the array")
    parser.add_argument("--seconds", type=float, default=0.4, help="for each library and size")
    args = parser.parse_args()
    if "OMPI_COMM_WORLD_RANK" in os.environ:
        return run_rank(args)
    environment = machine.summary()
    for network, ranks, algo in itertools.product(args.networks, args.ranks, args.algos):
        by_peer = []
        for peer in PEERS[algo]:
            results += (rows := measure(args, network, ranks, algo, peer))
            by_peer.append(ratios := [row["mpi4py_us"] / row["pycoll_us"] for row in rows])
            figures = "  ".join(
                f"{row['pycoll_us']:7.0f} µs {ratio:.2f}" for row, ratio in zip(rows, ratios, strict=True)
            )
            say(f"{network}, {ranks} ranks, {algo} beside {peer:15}{figures}")
        means.setdefault((network, algo), []).extend(map(min, zip(*by_peer, strict=True)))
    for (network, algo), ratios in means.items():
        targets.check(f"{algo} over {network}, geometric mean", statistics.geometric_mean(ratios), least=0.95)
    save(args.json, "pycoll-mpi-algorithms/1", environment, settings=settings_of(args), results=results)
    return targets.exit()
