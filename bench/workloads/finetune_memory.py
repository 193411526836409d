"""Peak memory of fine-tuning distilgpt2 with each optimizer, beside DistributedDataParallel on Gloo.

    python bench/run.py finetune_memory --json out/finetune-memory.json

Each contestant gets ranks of its own, forked from this process after its imports, and makes a few steps of fused AdamW
with clipping. The figure is the peak resident memory of the largest rank, which counts a shared page in every rank that
has touched it. Its limit is Gloo's peak in the same loop, plus the state that docs/reference/torch.md states.
"""

import argparse
import os
import sys
import tempfile
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from harness import machine
from harness.command import fail, parser_with_json
from harness.document import write
from harness.gloo import init_gloo
from harness.launch import ONE_THREAD, free_port, rank_variables
from harness.processes import FORK, forked
from tabulate import tabulate
from transformers import AutoModelForCausalLM, GPT2LMHeadModel, Trainer, TrainingArguments  # noqa: F401  before forks
from transformers.utils import logging

import pycoll
import pycoll.transformers

MIB = 1 << 20


class Contestant(NamedTuple):
    optimizer: str | None = None  # None: DistributedDataParallel on Gloo
    options: dict[str, Any] = {}  # noqa: RUF012  never changed
    state: int = 0  # bytes a parameter
    trainer: bool = False


CONTESTANTS = {
    "DDP on Gloo": Contestant(),
    "DistributedOptimizer": Contestant("DistributedOptimizer"),
    "DistributedOptimizer, int8": Contestant("DistributedOptimizer", {"codec": "int8"}, 4),
    "ShardedOptimizer": Contestant("ShardedOptimizer"),
    "DiLoCo": Contestant("DiLoCo", {"sync_every": 2}, 8),
    "SparseLoCo": Contestant("SparseLoCo", {"sync_every": 2}, 8),
    "Trainer, DDP on Gloo": Contestant(trainer=True),
    "Trainer, int8": Contestant("DistributedOptimizer", {"codec": "int8"}, 4, trainer=True),
}


def by_hand(model: Any, contestant: Contestant, batches: torch.Tensor) -> None:
    optimizer: Any = torch.optim.AdamW(model.parameters(), lr=5e-5, fused=True)
    if contestant.optimizer is None:
        model = torch.nn.parallel.DistributedDataParallel(model)
    else:
        optimizer = getattr(pycoll, contestant.optimizer)(optimizer, model.named_parameters(), **contestant.options)
    for batch in batches:
        optimizer.zero_grad()
        model(batch, labels=batch).loss.backward()
        if contestant.optimizer is None:
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        else:
            optimizer.clip_grad_norm_(1.0)
        optimizer.step()


def by_trainer(model: Any, contestant: Contestant, batches: torch.Tensor) -> None:
    steps, batch, _ = batches.shape
    data = [{"input_ids": each, "labels": each} for each in batches.flatten(0, 1)] * dist.get_world_size()
    with tempfile.TemporaryDirectory() as folder:
        quiet = {"save_strategy": "no", "disable_tqdm": True}
        arguments = TrainingArguments(folder, use_cpu=True, max_steps=steps, per_device_train_batch_size=batch, **quiet)
        trainer = Trainer(model, arguments, train_dataset=data)
        trainer.callback_handler.callbacks[1:] = []  # They print.
        if contestant.optimizer is not None:
            pycoll.transformers.distribute(trainer, getattr(pycoll, contestant.optimizer), **contestant.options)
        trainer.train()


def run_rank(rank: int, contestant: Contestant, options: argparse.Namespace, port: int, results: Any) -> None:
    os.environ.update(rank_variables(rank, options.ranks, port) | ONE_THREAD)
    os.environ.update(LOCAL_RANK=str(rank), LOCAL_WORLD_SIZE=str(options.ranks), GLOO_SOCKET_IFNAME="lo")
    torch.set_num_threads(1)
    init_gloo()
    model = AutoModelForCausalLM.from_pretrained(options.model).train()
    torch.manual_seed(rank)
    batches = torch.randint(model.config.vocab_size, (options.steps, options.batch, options.context))
    (by_trainer if contestant.trainer else by_hand)(model, contestant, batches)
    results.put((machine.peak_resident_kib() * 1024, model.num_parameters()))
    dist.barrier()


def measure(contestant: Contestant, options: argparse.Namespace) -> tuple[int, int]:
    """The largest rank's peak in bytes, and the number of parameters."""
    results, port = FORK.SimpleQueue(), free_port()
    with forked(options.ranks, lambda rank: run_rank(rank, contestant, options, port, results)) as ranks:
        for rank in ranks:
            rank.join(options.timeout)
            if rank.exitcode != 0:
                fail(f"a rank of {contestant} failed, or did not finish in {options.timeout} s")
    return max(results.get() for _ in ranks)


def main() -> None:
    parser = parser_with_json(__doc__)
    parser.add_argument("--model", default="distilbert/distilgpt2", help="Hugging Face model name or folder")
    parser.add_argument("--ranks", type=int, default=2, help="number of ranks")
    parser.add_argument("--steps", type=int, default=4, help="training steps; DiLoCo and SparseLoCo need two")
    parser.add_argument("--batch", type=int, default=1, help="batch size per rank")
    parser.add_argument("--context", type=int, default=32, help="tokens per sequence")
    parser.add_argument(
        "--only",
        nargs="+",
        choices=CONTESTANTS,
        default=list(CONTESTANTS),
        metavar="NAME",
        help="run only these: %(choices)s (default: all)",
    )
    parser.add_argument("--timeout", type=float, default=1800, help="timeout per optimizer, in seconds")
    options = parser.parse_args()
    logging.set_verbosity_error()
    logging.disable_progress_bar()
    loops = {CONTESTANTS[name].trainer for name in options.only}
    gloo, rows = {}, []
    for name, contestant in CONTESTANTS.items():
        baseline = contestant.optimizer is None
        if not (contestant.trainer in loops if baseline else name in options.only):
            continue
        peak, parameters = measure(contestant, options)
        print(f"{name}: {peak / MIB:.0f} MiB", file=sys.stderr, flush=True)
        state = contestant.state * parameters
        limit = gloo.setdefault(contestant.trainer, peak) + state
        figures = {"peak_mib": peak / MIB, "state_mib": state / MIB, "limit_mib": limit / MIB}
        rows.append({"name": name, **figures, "met": None if baseline else peak <= limit})
    print(tabulate(rows, headers="keys", floatfmt=".0f"))
    if options.json:
        settings = {name: getattr(options, name) for name in ("model", "ranks", "steps", "batch", "context")}
        write(options.json, {"environment": machine.summary(), "settings": settings, "results": rows})
