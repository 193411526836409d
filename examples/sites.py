"""Trains a small GPT in several sites: FSDP2 inside each site, and few bytes on the slow link between them.

    pycoll run -n 4 examples/sites.py                # 2 sites of 2 ranks, with SparseLoCo between them
    pycoll run -n 4 examples/sites.py --hsdp int4    # HSDP, with a codec between the sites

With --snapshots FOLDER it saves as it trains, and resumes from there when it is started again.
"""

import argparse
from contextlib import nullcontext
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from gpt.model import GPT
from gpt.text import read, windows
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import pycoll.torch

CONTEXT, BATCH = 64, 4  # tokens per sequence, and sequences per rank


def main() -> None:
    args, comm, text = parse(), pycoll.init(), read()
    if args.sites < 1 or comm.size % args.sites:
        raise SystemExit(f"sites.py: cannot divide {comm.size} ranks into {args.sites} sites")
    dist.init_process_group("pycoll")
    # Consecutive ranks form a site.
    mesh = init_device_mesh("cpu", (args.sites, comm.size // args.sites), mesh_dim_names=("site", "shard"))

    torch.manual_seed(0)
    model = GPT(width=64, layers=2, context=CONTEXT)
    for module in (*model.blocks, model):
        fully_shard(module, mesh=mesh if args.hsdp else mesh["shard"])
    optimizer: Any = torch.optim.AdamW(model.parameters(), lr=2e-3)
    state = None
    if args.hsdp:
        state = pycoll.torch.compress_fsdp(model, codec=None, weight_codec=None, replica_codec=args.hsdp)
    else:
        optimizer = pycoll.SparseLoCo(optimizer, model.named_parameters(), mesh["site"])

    snapshot = pycoll.Snapshot(model, optimizer, directory=args.snapshots, fsdp=state) if args.snapshots else None
    done = (snapshot.load() or 0) if snapshot else 0
    held_out = windows(text.held_out, np.linspace(0, len(text.held_out) - CONTEXT - 1, 32, dtype=int), CONTEXT)
    for step in range(done + 1, args.steps + 1):
        starts = np.random.default_rng([step, comm.rank]).integers(len(text.train) - CONTEXT, size=BATCH)
        optimizer.zero_grad()
        model(windows(text.train, starts, CONTEXT)).backward()
        optimizer.step()
        if snapshot and step % args.every == 0:
            snapshot.save(step)
        if step == args.steps and not args.hsdp:
            optimizer.synchronize()  # Training may end within a round.
        if step == args.steps or step % args.every == 0:
            with torch.no_grad(), nullcontext() if args.hsdp else optimizer.global_parameters():
                loss = model(held_out).item()
            if comm.rank == 0:
                print(f"step {step}: held-out loss {loss:.6f}", flush=True)
    if snapshot:
        snapshot.close()
    dist.destroy_process_group()


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sites", type=int, default=2, help="(2)")
    parser.add_argument("--hsdp", metavar="CODEC", help="average gradients in every step with this codec")
    parser.add_argument("--steps", type=int, default=400, help="(400)")
    parser.add_argument("--every", type=int, default=80, help="steps between evaluations and snapshots (80)")
    parser.add_argument("--snapshots", metavar="FOLDER", help="save here, and resume from here")
    return parser.parse_args()


if __name__ == "__main__":
    main()
