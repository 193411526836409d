"""Checks that a rank that exits after its last call never makes its peers fail. Needs root.

    sudo .venv/bin/python bench/run.py last_calls --json out/last-calls.json
    sudo .venv/bin/python bench/run.py last_calls --jobs 100 --mpi-jobs 0 --calls gather --setups mixed

The target is no failure in 2,000 jobs. A job is three ranks that make one call, check its result, and exit.
Jobs go through all combinations of these:

    call     each collective, sendrecv, and send with recv
    end      close() and exit; exit alone; close() and os._exit(); the return of a child of multiprocessing
    setup    shm and tcp on one host (tools/hosts); mixed, with two ranks on one host; hosts, with one each; and mpi,
             where this environment's mpirun starts one on each host. MPI does not allow the last two ends
    network  calm; or bad: 100 Mbit/s, 10 ms one way and 2 % loss between hosts, 100 Mbit/s and 2 % loss within one
    wait     the call blocks; its Work is waited for; or all but the root leave that to their end

The seed draws the rest: 12 bytes or 1 MB a rank, the root, and a rank that is late.

JSON: {"schema": "pycoll-last-calls/1", "environment", "settings", "results": [{"setup", "network", "jobs", "failed"}],
"failures": [{"job", "said"}]}
"""

import contextlib
import ctypes
import itertools
import json
import os
import random
import re
import shutil
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence

from harness.command import parser_with_json
from harness.document import save, settings_of
from harness.hosts import Forks, Hosts, Result, mpirun, require_hosts
from harness.launch import rank_command
from harness.targets import Targets

from recovery import last_calls_rank
from recovery.last_calls_rank import CALLS, COUNTS, ENDS, RANKS, TIMEOUT, WAITS, Job

PLACES = {"shm": (0, 0, 0), "tcp": (0, 0, 0), "mixed": (0, 0, 1), "hosts": (0, 1, 2)}
NETWORKS = ("calm", "bad")
LIMIT = TIMEOUT + 30  # seconds after which a job has hung


def main() -> None:
    parser = parser_with_json(__doc__)
    parser.add_argument("--jobs", type=int, default=2000, help="number of jobs with forked ranks")
    parser.add_argument("--mpi-jobs", type=int, default=132, help="number of additional jobs under mpirun")
    axes = {"calls": CALLS, "ends": ENDS, "setups": tuple(PLACES), "networks": NETWORKS, "waits": WAITS}
    for name, choices in axes.items():
        parser.add_argument(f"--{name}", nargs="+", choices=choices, default=choices, help="see above (default: all)")
    parser.add_argument("--at-once", type=int, default=4, help="number of concurrent forked jobs")
    parser.add_argument("--seed", type=int, default=0, help="random seed")
    args = parser.parse_args()
    require_hosts()
    dice = random.Random(args.seed)
    jobs = draw(dice, args.jobs, args.calls, args.ends, args.setups, args.networks, args.waits)
    mpi_ends = [end for end in args.ends if end in ("close", "exit")]
    jobs += draw(dice, args.mpi_jobs, args.calls, mpi_ends, ["mpi"], args.networks, args.waits)
    ran: Counter[tuple[str, str]] = Counter()
    failures = []
    for job, ends in run_all(jobs, args.at_once):
        ran[job.setup, job.network] += 1
        if any(end.returncode != 0 for end in ends) or sum(end.stdout.split().count("done") for end in ends) != RANKS:
            said = [f"exit code {end.returncode}: {end.stdout} {last_error(end.stderr)}" for end in ends]
            failures.append({"job": job._asdict(), "said": said})
            print(f"FAILED {job}", *said, sep="\n", flush=True)
    failed = Counter((each["job"]["setup"], each["job"]["network"]) for each in failures)
    results = [{"setup": key[0], "network": key[1], "jobs": ran[key], "failed": failed[key]} for key in sorted(ran)]
    for row in results:
        print("{setup:6} {network:5} {failed} of {jobs} jobs failed".format(**row))
    save(args.json, "pycoll-last-calls/1", settings=settings_of(args), results=results, failures=failures)
    targets = Targets()
    targets.check(f"failures in {ran.total()} jobs", len(failures), most=0)
    targets.exit()


def last_error(stderr: str) -> str:
    """pycoll's own sentence, where there is one."""
    sentences = re.findall(r"^pycoll\.[\w.]+: .*", stderr, re.MULTILINE)
    return sentences[-1] if sentences else stderr[-600:]


def draw(dice: random.Random, count: int, *axes: Sequence[str]) -> list[Job]:
    """No combination of the axes comes twice before all have come."""
    combinations = list(itertools.product(*axes))
    dice.shuffle(combinations)
    return [
        Job(*each, dice.choice(COUNTS), dice.randrange(RANKS), dice.randrange(RANKS + 1))
        for each in itertools.islice(itertools.cycle(combinations), count)
    ]


def run_all(jobs: Sequence[Job], at_once: int) -> Iterator[tuple[Job, list[Result]]]:
    # Not a TemporaryDirectory, which each rank would remove at its exit.
    os.environ["PYCOLL_FLIGHT_DIR"] = folder = tempfile.mkdtemp()
    try:
        for network in sorted({job.network for job in jobs}, reverse=True):
            here = [job for job in jobs if job.network == network]
            with hosts_of(network) as hosts:
                yield from run_forked(hosts, [job for job in here if job.setup != "mpi"], at_once)
                for job in (job for job in here if job.setup == "mpi"):
                    yield job, [mpirun(hosts, rank_command("recovery/last_calls_rank.py", json.dumps(job)), LIMIT)]
    finally:
        shutil.rmtree(folder)


@contextlib.contextmanager
def hosts_of(network: str) -> Iterator[Hosts]:
    if network == "calm":
        with Hosts(RANKS) as hosts:
            yield hosts
    else:
        with Hosts(RANKS, "100mbit", "10ms", "2%") as hosts, hosts.lossy(0.02, "lo"):
            hosts.slow_loopback(0, "100mbit")
            yield hosts


def run_forked(hosts: Hosts, jobs: list[Job], at_once: int) -> Iterator[tuple[Job, list[Result]]]:
    running: dict[Forks, tuple[Job, float]] = {}
    try:
        while jobs or running:
            if jobs and len(running) < at_once:
                job = jobs.pop()
                # Py_Exit() ends the interpreter as the end of a program does.
                ranks = Forks(
                    hosts, PLACES[job.setup], lambda _, job=job: last_calls_rank.run(job), ctypes.pythonapi.Py_Exit
                )
                running[ranks.__enter__()] = job, time.monotonic() + LIMIT
            for ranks, (job, deadline) in list(running.items()):
                if not ranks.running() or time.monotonic() > deadline:
                    yield job, ranks.wait(0)
                    del running[ranks]
                    ranks.__exit__()
            time.sleep(0.005)
    finally:
        for ranks in running:
            ranks.__exit__()
