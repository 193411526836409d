"""Checks pycoll's link measurements, predictions and throughput against known link rates. Needs root.

    sudo .venv/bin/python bench/run.py shaped_links

The exit code is 1 if a target is missed, as it may be on a busy machine.
"""

import json
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from harness.command import parser_of
from harness.hosts import LAUNCHER, Hosts, disable_lossless, mpirun, pycoll_run, require_hosts
from harness.launch import ONE_THREAD, PYCOLL, rank_command
from harness.targets import Targets

LIMIT = 120  # seconds for one run
SUMS = """
import subprocess, sys, time, numpy as np, pycoll
comm, x = pycoll.init(), np.zeros(1 << 20, np.float32)
def seconds(times):
    begun = time.perf_counter()
    for _ in range(times):
        comm.allreduce(x)
    return comm.allreduce(np.float64([time.perf_counter() - begun]), op="max").item() / times
seconds(1)
print(seconds(3))
if comm.rank == 0 and "eth1" in sys.argv[1]:
    subprocess.run(["ip", "link", "set", "eth1", "down"], check=True)
print(seconds(1))"""


def by_mpi(hosts: Hosts, *command: str) -> str:
    return mpirun(hosts, command, LIMIT, ONE_THREAD).stdout


def json_of(hosts: Hosts, *words: str) -> Any:
    with tempfile.TemporaryDirectory() as folder:
        by_mpi(hosts, *PYCOLL, *words, "--json", f"{folder}/out.json")
        return json.loads(Path(folder, "out.json").read_text())


def advise(targets: Targets) -> None:
    with Hosts(2, "100mbit") as hosts:
        found = json_of(hosts, "advise", "--buckets", "1M", "--codecs", "int8", "--seconds", "0.05", "--verify")
    targets.check("advise: MB/s of 100 Mbit/s", found["measured"]["link"]["bandwidth"] / 1e6, 8, 15)
    targets.want("advise: int8 is recommended", found["recommendation"].startswith("Use int8"))
    for number, row in enumerate(found["rows"]):
        targets.check(f"advise: predicted over measured, row {number}", row["seconds"] / row["measured"], 0.5, 2)


def check(targets: Targets) -> None:
    with Hosts(3, "100mbit") as hosts:
        hosts.slow_way(0, 1, "25mbit")
        found = json_of(hosts, "check")
    (link,) = [link for link in found["links"] if (link["a"], link["b"]) == (0, 1)]
    targets.check("check: MB/s of 25 Mbit/s", link["there"] / 1e6, 2, 6)
    targets.check("check: MB/s of 100 Mbit/s", link["back"] / 1e6, 10, 15)
    said = [sentence.partition(" carries ")[0] for sentence in found["odd"] if " carries " in sentence]
    wanted = f"the link from host {hosts.names[0]} to host {hosts.names[1]}"
    targets.want("check: the slow link alone is named", said == [wanted])


def doctor(targets: Targets) -> None:
    with Hosts(3, "1gbit") as hosts:
        shape = "tc qdisc replace dev eth0 root tbf rate 100mbit burst 16kb latency 50ms"
        subprocess.run(hosts.on(2, shape.split()), check=True, timeout=30)
        line = [*PYCOLL, "doctor", "--ssh", LAUNCHER, "--json", "--hosts", ",".join(hosts.names)]
        checks = json.loads(hosts.run(hosts.on(0, line), LIMIT).stdout)
    (fast,) = [each for each in checks if each["name"] == " - ".join(hosts.names[:2])]
    rates = re.findall(r"(\d+) Mbit/s out, (\d+) in", fast["found"])[0]
    targets.check("doctor: Mbit/s of 1000", min(map(int, rates)), 500, 1000)
    named = [each["found"].split()[1:3] for each in checks if each["name"] == "bandwidth"]
    targets.want("doctor: the slow host alone is named", named == [[hosts.names[2], "sends"]])


def seconds_of_sums(rates: str, interfaces: str) -> list[float]:
    """Of a sum of 4 MiB, before and after eth1 breaks."""
    with Hosts(2, rates) as hosts:
        command = [sys.executable, "-c", SUMS, interfaces]
        said = pycoll_run(hosts, command, LIMIT, {"PYCOLL_INTERFACES": interfaces}).stdout
    return [float(seconds) for seconds in re.findall(r"^\[0\] (\S+)$", said, re.MULTILINE)]


def interfaces(targets: Targets) -> None:
    one, _ = seconds_of_sums("100mbit", "eth0")
    two, broken = seconds_of_sums("100mbit,100mbit", "eth0,eth1")
    uneven, _ = seconds_of_sums("100mbit,10mbit", "eth0,eth1")
    targets.check("two interfaces: time over that of one", two / one, most=0.65)
    targets.check("two interfaces, one breaks: time over that of one", broken / one, most=2)
    targets.check("two interfaces, one ten times slower: time over that of one", uneven / one, most=1.4)


def watch(targets: Targets) -> None:
    with Hosts(3, "100mbit") as hosts:
        output = by_mpi(hosts, *rank_command("advise/degrading_link_rank.py"))
    said = [line for line in output.splitlines() if "communication" in line]
    named = len(said) == 1 and f"host {hosts.names[2]} sends" in said[0]
    targets.want("SlownessWatch: the link that degrades is named, once", named)


def main() -> None:
    parser_of(__doc__).parse_args()
    require_hosts()
    disable_lossless()
    targets = Targets()
    for measure in (advise, check, doctor, interfaces, watch):
        measure(targets)
    targets.exit()
