"""Compares the predictions of `pycoll advise`, calibrated on 2 hosts, with runs on 4 to 16. Needs root.

    sudo .venv/bin/python bench/run.py predictions --json out/predictions.json

The links are slow, so that the cores that all hosts share do not limit them. The exit code is 1 if the median error is
above 10 %.
"""

import json
import os
import re
import statistics
import sys
import tempfile
from pathlib import Path
from typing import Any

from harness import BENCH, machine
from harness.command import parser_with_json
from harness.document import write
from harness.hosts import Hosts, disable_lossless, output_of, pycoll_run, require_hosts
from harness.launch import ONE_THREAD, PYCOLL
from harness.targets import Targets

from pycoll.cli.advise import cost
from pycoll.cli.advise.cost import Bucket, Group, Link, Speed
from pycoll.codec import parse

LIMIT = 120  # seconds for one run
# Codec and KiB of float32. The dense ones take doubling, circulant and ring.
CASES = [
    ("none", 16),
    ("none", 256),
    ("none", 768),
    ("int8", 1024),
    ("int4", 2048),
    ("topk:0.05", 2048),
    ("shared", 512),
]


def run(count: int, rate: str, command: list[str]) -> str:
    """What one rank on each of so many hosts prints."""
    with Hosts(count, rate) as hosts:
        return output_of(f"the run on {count} hosts", [pycoll_run(hosts, command, LIMIT, ONE_THREAD)])


def calibrated(rate: str) -> dict[str, Any]:
    codecs = ",".join(codec for codec, _ in CASES if codec != "none")
    with tempfile.TemporaryDirectory() as folder:
        words = ["--buckets", "2M", "--codecs", codecs, "--seconds", "0.2", "--json", f"{folder}/out.json"]
        run(2, rate, [*PYCOLL, "advise", *words])
        found = json.loads(Path(folder, "out.json").read_text())
    return {"link": found["measured"]["link"], "speeds": found["speeds"], "add": found["add"]}


def predicted(calibration: dict[str, Any], hosts: int, name: str, count: int) -> cost.Cost:
    group, add = Group(Link(**calibration["link"]), hosts), calibration["add"]
    if codec := parse(name):
        return cost.compressed(codec, Bucket(((count,),)), group, Speed(**calibration["speeds"][name]), add)
    return cost.dense(count, group, add)


def compared(calibration: dict[str, Any], hosts: int, rate: str) -> list[dict[str, Any]]:
    load = os.getloadavg()[0]
    said = run(hosts, rate, [sys.executable, str(BENCH / "advise" / "predictions_rank.py"), json.dumps(CASES)])
    results = []
    for (name, kib), measured in zip(CASES, map(float, re.findall(r"seconds (\S+)", said)), strict=True):
        ours = predicted(calibration, hosts, name, kib * 256)
        error = 100 * (ours.seconds / measured - 1)
        print(
            f"{hosts:2} hosts {kib:5} KiB {name:10} {ours.algorithm:10} predicted {1e3 * ours.seconds:6.1f} ms, "
            f"measured {1e3 * measured:6.1f} ms, {error:+5.1f} %",
            flush=True,
        )
        case = {"hosts": hosts, "codec": name, "bytes": kib << 10, "algorithm": ours.algorithm}
        results.append({**case, "predicted": ours.seconds, "measured": measured, "error": error, "load": load})
    return results


def main() -> None:
    parser = parser_with_json(__doc__)
    parser.add_argument("--hosts", type=int, nargs="+", default=[4, 10, 16], help="host counts")
    parser.add_argument("--rate", default="20mbit", help="link rate")
    args = parser.parse_args()
    require_hosts()
    disable_lossless()
    calibration = calibrated(args.rate)
    print(f"calibrated on 2 hosts: {calibration['link']}", flush=True)
    results = [each for hosts in args.hosts for each in compared(calibration, hosts, args.rate)]
    median = statistics.median(abs(each["error"]) for each in results)
    if args.json:
        head = {"environment": machine.summary(), "rate": args.rate, "calibration": calibration}
        write(args.json, {**head, "median_error": median, "results": results})
    targets = Targets()
    targets.check("median error of the predictions, per cent", median, most=10)
    targets.exit()
