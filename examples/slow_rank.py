"""A job to look at: trains a small model, and one rank is slow to load its data. See docs/reference/tracing.md.

pycoll run -n 4 --timeline out/timeline.json.gz examples/slow_rank.py
pycoll timeline summary out/timeline.json.gz
"""

import argparse
import time

import torch

import pycoll

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("--steps", type=int, default=1000)
parser.add_argument("--slow", type=int, default=2, help="which rank (2)")
parser.add_argument("--delay", type=float, default=0.004, help="seconds a step (0.004)")
parser.add_argument("--codec", default="int8")
args = parser.parse_args()

comm = pycoll.init()
torch.manual_seed(comm.rank)
model = torch.nn.Sequential(torch.nn.Linear(256, 512), torch.nn.ReLU(), torch.nn.Linear(512, 4))
inner = torch.optim.SGD(model.parameters(), lr=0.1)
optimizer = pycoll.DistributedOptimizer(inner, model.named_parameters(), codec=args.codec)
for _ in range(args.steps):
    time.sleep(args.delay * (comm.rank == args.slow))
    x = torch.randn(64, 256)
    scores, labels = model(x), x[:, :4].argmax(1)
    optimizer.zero_grad()
    torch.nn.functional.cross_entropy(scores, labels).backward()
    optimizer.step()
    pycoll.trace.record(accuracy=(scores.argmax(1) == labels).float().mean())

metrics = comm.metrics()
values = ", ".join(f"{name} {value:.3g}" for name, value in metrics["values"].items())
print(f"rank {comm.rank}: parallel efficiency {metrics['parallel_efficiency']:.0%}, {values}")
