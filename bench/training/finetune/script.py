"""Fine-tunes all of a language model with DDP over Gloo. It knows nothing of pycoll, unless it is to use the wrapper.

Rank 0 prints JSON: the seconds of each step, pairs of step and held-out loss, the bytes of each step, the CPU
seconds of its own thread and of all others in each step, and its peak memory.
"""

import argparse
import contextlib
import gzip
import json
import os
import resource
import subprocess
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import transformers
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

CONTEXT, SEQUENCES, HELD_OUT, LEARNING_RATE = 128, 2, 16, 5e-5
EVALUATE_EVERY = 4
WRAPPER, DILOCO = "wrapper", "diloco"


def sequences(args: argparse.Namespace) -> tuple[torch.Tensor, torch.Tensor]:
    """Those for training, in the seed's order, and those that are held out under every seed."""
    with (gzip.open if args.text.suffix in (".gz", ".dz") else open)(args.text, "rt", encoding="utf-8") as file:
        tokens = transformers.AutoTokenizer.from_pretrained(args.model)(" ".join(file.read().split())).input_ids
    rows = torch.tensor(tokens[: len(tokens) // CONTEXT * CONTEXT]).view(-1, CONTEXT)
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
    order = torch.randperm(len(rows) - HELD_OUT, generator=torch.Generator().manual_seed(args.seed))
    return rows[HELD_OUT:][order], rows[:HELD_OUT]


def distributed(net: torch.nn.Module, hook: str) -> torch.nn.Module:
    name, _, rank = hook.partition(":")
    if name == "views":
        return DistributedDataParallel(net, gradient_as_bucket_view=True)
    # With two buckets, PowerSGD's hook would take all of Gloo's threads, and stall.
    model = DistributedDataParallel(net, bucket_cap_mb=1 << 14 if name == "powersgd" else None)
    if name == "powersgd":
        state = powerSGD_hook.PowerSGDState(None, int(rank), start_powerSGD_iter=2, orthogonalization_epsilon=1e-8)
        model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    elif name == "fp16":
        model.register_comm_hook(None, default_hooks.fp16_compress_hook)
    return model


@torch.no_grad()
def held_out_loss(net: torch.nn.Module, rows: torch.Tensor) -> float:
    batches = rows.split(SEQUENCES)
    net.eval()
    total = sum(net(batch, labels=batch).loss for batch in batches[dist.get_rank() :: dist.get_world_size()])
    net.train()
    dist.all_reduce(total)
    return float(total) / len(batches)


def bytes_sent() -> int:
    return int(Path("/proc/self/net/dev").read_text().partition("eth0:")[2].split()[8])


def run_between_steps(command: list[str]) -> None:
    dist.barrier()
    if dist.get_rank() == 0:
        subprocess.run(command, check=True, timeout=60)
    dist.barrier()


def train(args: argparse.Namespace) -> dict[str, Any]:
    rank, size = dist.get_rank(), dist.get_world_size()
    rows, held_out = sequences(args)
    most_steps = max(args.most_steps or args.steps, args.least_steps)
    batches = rows.split(args.sequences)[rank::size][:most_steps]
    if len(rows) < (wanted := args.sequences * size * most_steps):
        raise SystemExit(f"wanted {wanted} sequences of {CONTEXT} tokens to train on, but {args.text} has {len(rows)}")
    net = transformers.AutoModelForCausalLM.from_pretrained(args.model).float().train()
    name, _, sync_every = args.hook.partition(":")
    model = distributed(net, args.hook) if size > 1 and name not in (WRAPPER, DILOCO) else net
    optimizer: Any = torch.optim.AdamW(model.parameters(), LEARNING_RATE, fused=True)
    stack = contextlib.ExitStack()
    if args.hook == WRAPPER:
        import pycoll

        optimizer = pycoll.DistributedOptimizer(optimizer, net.named_parameters(), codec="auto")
        stack.callback(optimizer.close)
    elif name == DILOCO:
        from streaming_diloco import streaming_diloco

        stack.enter_context(streaming_diloco(net, optimizer, int(sync_every)))
    torch.manual_seed(size * args.seed + rank)
    seconds, sent, losses, cpu = [], [], [], []
    dist.barrier()
    for step, batch in enumerate(batches, 1):
        if command := args.before.get(str(step)):
            run_between_steps(command)
        begin, before, own, whole = time.perf_counter(), bytes_sent(), time.thread_time(), time.process_time()
        optimizer.zero_grad()
        model(batch, labels=batch).loss.backward()
        optimizer.step()
        seconds.append(time.perf_counter() - begin)
        cpu.append((own := time.thread_time() - own, max(time.process_time() - whole - own, 0)))
        sent.append(bytes_sent() - before)
        # Evaluations are not timed, but take as long as a step, so the first half has fewer.
        if args.evaluate and (step == args.steps or step % (EVALUATE_EVERY * (1 + (2 * step < args.steps))) == 0):
            losses.append((step, held_out_loss(net, held_out)))
            if step >= max(args.steps, args.least_steps) and min(loss for _, loss in losses) <= args.until:
                break
    stack.close()
    sums = [None] * size
    dist.all_gather_object(sums, [float(each.detach().sum(dtype=torch.float64)) for each in net.parameters()])
    if name != DILOCO and any(each != sums[0] for each in sums):
        raise SystemExit("the ranks ended with different weights")
    usage = {"cpu_seconds": cpu, "peak_mib": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10}
    return {"seconds": seconds, "losses": losses, "bytes": sent, **usage}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("model")
    add("text", type=Path)
    add(
        "--hook",
        default="",
        help='torch\'s hook "fp16" or "powersgd:RANK"; "views" of buckets; "wrapper"; "diloco:STEPS"',
    )
    add("--sequences", type=int, default=SEQUENCES, help="of each rank in a step")
    add("--seed", type=int, default=0)
    add("--steps", type=int, required=True)
    add("--evaluate", action="store_true")
    add("--until", type=float, default=0, help="go on after --steps until the held-out loss has been this low")
    add("--most-steps", type=int, help="but no longer than this")
    add("--least-steps", type=int, default=0, help="and in any case this long")
    add("--before", type=json.loads, default={}, help="JSON with the command that rank 0 runs before a step")
    args = parser.parse_args()
    transformers.logging.set_verbosity_error()
    dist.init_process_group("gloo")
    result = train(args)
    if os.environ["RANK"] == "0":
        print(json.dumps(result))
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
