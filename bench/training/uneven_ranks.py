"""Speedup from weighted batches and asynchronous training when a straggler is four times slower.

    .venv/bin/python bench/run.py uneven_ranks

The exit code is 1 if a target is missed, as it may be on a busy machine.
"""

import json
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from harness import ROOT
from harness.command import parser_of
from harness.targets import Targets

EXAMPLES = ROOT / "examples"


def output_of(example: str, *words: str) -> str:
    return subprocess.check_output([sys.executable, EXAMPLES / example, *words], text=True, timeout=300)


def placement(targets: Targets) -> None:
    words = "--ranks 3 --epochs 2 --batch 60 --cost 0.5 --slow 4"
    said = output_of("placement_digits.py", *words.split())
    (_, equal), (share, weighted) = re.findall(r" (\d+) +(\d+\.\d) +\d+% ", said)
    targets.check("placement: the slow rank's samples of 60", int(share), 4, 12)
    targets.check("placement: time by speed over that of equal shares", float(weighted) / float(equal), most=0.8)


def parameter_server(targets: Targets) -> None:
    said = output_of("parameter_server_digits.py", "--seconds", "1.6", "--compute", "50")
    (gain,) = re.findall(r"^async .* ([\d.]+)x", said, re.MULTILINE)
    targets.check("parameter server, four workers: samples a second, async over sync", float(gain), least=1.5)


def systems(targets: Targets) -> None:
    words = ["--ranks", "2", "--systems", "server?sync,server?async", "--codec", "none", "--steps", "16"]
    with tempfile.TemporaryDirectory() as folder:
        output_of("compare_systems.py", *words, "--compute", "20", "--slow", "0:4", "--json", f"{folder}/out.json")
        rates = {each["system"]: each["rate"] for each in json.loads(Path(folder, "out.json").read_text())["systems"]}
    gain = rates["server async"] / rates["server sync"]
    targets.check("parameter server, two workers: samples a second, async over sync", gain, least=1.4)


def main() -> None:
    parser_of(__doc__).parse_args()
    targets = Targets()
    for measure in (placement, parameter_server, systems):
        measure(targets)
    targets.exit()
