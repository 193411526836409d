"""A step of Keras's fit() on TensorFlow and two ranks: pycoll beside Keras 2 under MultiWorkerMirroredStrategy.

    make keras-test

The model is an MLP of 8.5 M parameters, with SGD and 32 samples a rank. Each rank has one core. They share a host, and
then have one each, at 1 Gbit/s; hosts are network namespaces, and need root. Times are medians over runs of the median
step. The loss is that of held-out data. The status is 1 if a target is missed, or the ranks' weights differ.
"""

import json
import statistics
from typing import Any

from harness.command import parser_with_json, say
from harness.document import save, settings_of
from harness.hosts import Hosts, as_ranks, output_of, require_hosts, run_on_each
from harness.launch import ONE_THREAD, PYCOLL, rank_command
from harness.targets import Targets

# TensorFlow would ask a cloud's metadata service whether it runs there.
VARIABLES = {
    "KERAS_BACKEND": "tensorflow",
    "NO_GCE_CHECK": "true",
    "TPU_SKIP_MDS_QUERY": "1",
    "TF_CPP_MIN_LOG_LEVEL": "2",
}
VARIABLES |= ONE_THREAD | {"TF_NUM_INTRAOP_THREADS": "1", "no_proxy": "*", "no_grpc_proxy": "*", "grpc_proxy": ""}


def measure(rate: str | None, runs: int, steps: int, *hows: str) -> list[dict[str, Any]]:
    command = rank_command("workloads/keras_steps_rank.py", runs, steps, *hows)
    with Hosts(2, rate) if rate else Hosts(1) as hosts:
        if rate:
            commands = as_ranks(hosts, [["env", f"WORKER_HOST={name}", *command] for name in hosts.names])
        else:
            commands = [["env", "WORKER_HOST=127.0.0.1", *PYCOLL, "run", "-q", "-n", "2", *command]]
        output = output_of(" and ".join(hows), run_on_each(hosts, commands, 900, VARIABLES))
    return [{"link": rate or "one host", **json.loads(line)} for line in output.splitlines() if line.startswith("{")]


def main() -> None:
    parser = parser_with_json(__doc__)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--steps", type=int, default=24, help="of a run; a third of it under the strategy")
    args = parser.parse_args()
    require_hosts()
    few = max(args.steps // 3, 4)
    results = measure(None, args.runs, args.steps, "alone", "dense", "callback") + measure(
        None, args.runs, few, "strategy"
    )
    results += measure("1gbit", args.runs, args.steps, "auto") + measure("1gbit", args.runs, few, "strategy")
    save(args.json, "pycoll.bench.keras/1", settings=settings_of(args), results=results)

    def median(link: str, how: str, what: str = "ms") -> float:
        return float(statistics.median(each[what] for each in results if (each["link"], each["how"]) == (link, how)))

    for link, how, versions in dict.fromkeys((each["link"], each["how"], each["versions"]) for each in results):
        say(f"{link:9} {how:9} {median(link, how):7.1f} ms  {versions}")
    targets, dense = Targets(), median("one host", "dense")
    targets.check("the strategy's time over pycoll's", median("one host", "strategy") / dense, least=3)
    targets.check("pycoll's time over that without communication", dense / median("one host", "alone"), most=1.25)
    targets.check("1 Gbit/s: the strategy's time over auto's", median("1gbit", "strategy") / median("1gbit", "auto"), 3)
    loss = median("1gbit", "auto", "loss") / median("one host", "dense", "loss")
    targets.check("auto's loss over the dense one", loss, most=1.02)
    targets.exit()
