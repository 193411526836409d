"""Times broadcast_weights beside dist.broadcast on Gloo, between emulated hosts. Needs root and transformers.

    sudo .venv/bin/python bench/run.py weights --json out/weights.json

The weights are a pretrained model's in bfloat16, before and after a step of AdamW on float32 master weights, with 512
tokens a batch. They are computed once and kept in out/. AdamW's first step is its largest, so it is measured too.
Gloo sends one flat tensor, with tied weights once. Bytes are counted at the sender's interface, times are the slowest
rank's, and both are medians. Every result is compared bit for bit.

JSON: {"schema": "pycoll-weights/1", "environment", "settings", "results": [{"case", "changed", "wrong",
"pycoll" and "gloo": {"seconds", "bytes"}, "memory": [each rank's peak growth so far, in copies of the weights]}]}
"""

import json
from pathlib import Path
from typing import Any

import torch
from harness import ROOT, pretrained
from harness.command import parser_with_json
from harness.document import save, settings_of
from harness.hosts import Hosts, as_ranks, output_of, require_hosts, run_on_each
from harness.launch import ONE_THREAD, rank_command
from harness.targets import Targets

TARGETS = {"step 10 at 1e-06": (100, 10), "step 11 at 2e-05": (15, 5)}  # Times fewer bytes, and times as fast.


def main() -> None:
    parser = parser_with_json(__doc__)
    parser.add_argument("--model", choices=pretrained.MODELS, default="distilgpt2", help="pretrained model")
    parser.add_argument("--hosts", type=int, default=2, help="number of hosts, with one rank each")
    parser.add_argument("--rate", default="1gbit", help="rate of each link")
    parser.add_argument("--turns", type=int, default=5, help="timed calls for each case and library")
    args = parser.parse_args()
    require_hosts()
    command = rank_command("compressors/weights_rank.py", cached_cases(args.model), args.turns)
    variables = {"GLOO_SOCKET_IFNAME": "eth0", **ONE_THREAD}
    with Hosts(args.hosts, args.rate) as hosts:
        printed = output_of("a rank", run_on_each(hosts, as_ranks(hosts, [command] * args.hosts), 3600, variables))
    results = [json.loads(line) for line in printed.splitlines() if line.startswith("{")]
    save(args.json, "pycoll-weights/1", settings=settings_of(args), results=results)
    targets = Targets()
    for row in results:
        figures = (
            f"{who} {row[who]['bytes'] / 1e6:.2f} MB in {row[who]['seconds']:.3f} s" for who in ("pycoll", "gloo")
        )
        print(f"{row['case']}: {row['changed']:.2%} changed", *figures, sep=", ")
        if (args.model, args.hosts, args.rate) == ("distilgpt2", 2, "1gbit") and row["case"] in TARGETS:
            for unit, least in zip(("bytes", "seconds"), TARGETS[row["case"]], strict=True):
                targets.check(f"times fewer {unit}", row["gloo"][unit] / row["pycoll"][unit], least)
    targets.check("wrong tensors", sum(row["wrong"] for row in results), most=0)
    sender, *receivers = results[-1]["memory"]
    print(f"additional memory, in copies of the weights: sender {sender:.2f}, receivers {max(receivers):.2f}")
    targets.exit()


def cached_cases(name: str) -> Path:
    path = ROOT / "out" / f"weights-{name}.pt"
    if not path.exists():
        path.parent.mkdir(exist_ok=True)
        cases = train(name, [1e-6] * 10 + [2e-5], {1, 10, 11}) | train(name, [2e-5], {1})
        torch.save(cases, unfinished := path.with_suffix(".unfinished"))
        unfinished.replace(path)
    return path


def train(name: str, rates: list[float], kept: set[int]) -> dict[str, Any]:
    """The state dicts before and after each kept step."""
    model, batches = pretrained.load(name)
    optimizer, cases = torch.optim.AdamW(model.parameters(), fused=True), {}
    for step, rate in enumerate(rates, 1):
        optimizer.param_groups[0]["lr"] = rate
        before = in_bfloat16(model) if step in kept else None
        pretrained.backward(model, batches[step - 1])
        optimizer.step()
        if before:
            cases[f"step {step} at {rate:g}"] = before, in_bfloat16(model)
    return cases


def in_bfloat16(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    cast = {parameter: parameter.detach().bfloat16() for parameter in model.parameters()}
    return {name: cast[parameter] for name, parameter in model.named_parameters(remove_duplicate=False)}
