"""The bytes of 18 unchanged scripts under `pycoll run --codec auto`, beside Gloo's. Needs root.

    sudo .venv/bin/python bench/run.py scripts --json out/scripts.json

Two emulated hosts train for 24 steps, and the first one's interface counts the last 8. A script must send ten times
fewer bytes than over Gloo (six times with 16-bit gradients), or be told why not. DeepSpeed runs in .venvs/apps, which
`make bench-auto` creates. The exit code is 1 if a target is missed.

{"schema": "pycoll-scripts/1", "environment", "settings", "results": [{"way", "gloo", "pycoll", "lines"}]}
"""

import os
import re
import sys

import torch
from harness import ROOT, machine
from harness.command import parser_with_json, say
from harness.document import save, settings_of
from harness.hosts import LAUNCHER, Hosts, output_of, require_hosts
from harness.launch import PYCOLL
from harness.targets import Targets

from . import scripts_rank

REASONS = "compressed nothing|uncompressed|stays as it is"


def run(way: str, rate: str, *options: str) -> tuple[int, list[str]]:
    """The bytes of a step, and what pycoll has said of the option."""
    python = ROOT / ".venvs/apps/bin/python" if way == "deepspeed" else sys.executable
    variables = "OMP_NUM_THREADS=1", "GLOO_SOCKET_IFNAME=eth0", f"PATH={ROOT}/.venv/bin:{os.environ['PATH']}"
    with Hosts(2, rate) as hosts:
        slots = ",".join(f"{name}:{2 if way == 'hsdp' else 1}" for name in hosts.names)
        line = [*PYCOLL, "run", "-q", "--ssh", LAUNCHER, "--hosts", slots, *(f"--env={each}" for each in variables)]
        done = hosts.run(hosts.on(0, [*line, *options, str(python), scripts_rank.__file__, way]), 600)
    (sent,) = re.findall(r"(\d+) bytes a step", output_of(way, [done]))
    return int(sent), re.findall(r"(?:\w+ under )?PYCOLL_CODEC.*", done.stdout + done.stderr)


def main() -> None:
    parser, targets, results, compressed = parser_with_json(__doc__), Targets(), [], 0
    ways = list(scripts_rank.WAYS)
    parser.add_argument("--ways", nargs="+", choices=ways, default=ways, metavar="WAY", help="the scripts to run")
    parser.add_argument("--rate", default="100mbit", help="of each host's link")
    args, environment = parser.parse_args(), machine.summary() | {"torch": torch.__version__}
    require_hosts()
    for way in args.ways:
        (gloo, _), (ours, lines) = run(way, args.rate, "--keep-gloo"), run(way, args.rate, "--codec", "auto")
        results.append({"way": way, "gloo": gloo, "pycoll": ours, "lines": lines})
        compressed += (is_compressed := gloo / ours >= (6 if way.endswith("16") else 10))
        is_told = any(re.search(REASONS, line) for line in lines)
        targets.want(f"{way}: {gloo / ours:.1f} times fewer bytes than Gloo's {gloo}", is_compressed != is_told)
        say("\n".join(f"    {line}" for line in lines))
        save(args.json, "pycoll-scripts/1", environment, settings=settings_of(args), results=results)
    if args.ways == ways:
        targets.check("scripts that are compressed", compressed, least=12)
    targets.exit()
