"""A rank of bench/run.py newcomer: newcomer_rank.py CODEC FOLDER MEMBERS MEGABYTES COMPUTE"""

import json
import os
import sys
import time
from pathlib import Path

import numpy as np
import torch

import pycoll

WIDTH, BEFORE, AFTER = 1024, 8, 2  # of a layer; steps before anybody may join, and after that


def main() -> None:
    codec, folder, members, megabytes, compute = sys.argv[1:]
    layers = max(1, round(int(megabytes) * 1e6 / 12 / WIDTH**2))
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH) for _ in range(layers)))
    inner = torch.optim.Adam(model.parameters(), 1e-4, fused=True)
    comm = pycoll.init(on_failure="continue", wait=False)
    encoded = None if codec == "dense" else pycoll.codec.parse(codec)
    optimizer = pycoll.DistributedOptimizer(inner, model.named_parameters(), comm, codec=encoded, on_failure="continue")
    handover = pycoll.Handover(model, optimizer, comm=comm)
    times: dict[str, list[float]] = {"before": [], "meanwhile": []}
    step, last = handover.grow(0), 1 << 30
    while step < last:
        if comm.size > int(members):
            last = min(last, step + AFTER)
        if step == BEFORE and comm.rank == 0:
            Path(folder, "draft").write_text(comm.join_address)
            Path(folder, "draft").rename(Path(folder, "address"))
        begin, size = time.perf_counter(), comm.size
        x = torch.from_numpy(np.random.default_rng([step, comm.rank]).standard_normal((16, WIDTH), np.float32))
        time.sleep(float(compute))
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        trained = time.perf_counter()
        step = handover.grow(step + 1)
        if comm.size > size:  # the wait in this grow() is reported by itself
            times["meanwhile"].append(trained - begin)
        elif size == int(members) and step > 2:
            times["meanwhile" if handover.stats()["serving"] else "before"].append(time.perf_counter() - begin)
    parameters = sum(p.detach().double().sum().item() for p in model.parameters())
    print(json.dumps({**handover.stats(), **times, "parameters": parameters}), flush=True)
    comm.close()
    os._exit(0)


if __name__ == "__main__":
    main()
