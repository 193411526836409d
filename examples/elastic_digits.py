"""Training that goes on when ranks are lost, and takes in those that are started again.

    pycoll run -n 3 --elastic 2:3 examples/elastic_digits.py --kill 1

Rank 1 ends itself by kill -9 in the middle of a step. The others finish that step, deal out the data anew and go on;
`pycoll run` starts another rank, which joins once it has what they have. No sample of an epoch is left out or counts
twice: what the lost rank had in its last step comes again.
"""

import argparse
import os
import signal

import torch
from digits import build, load
from torch.nn import functional

import pycoll


def main():
    parser = argparse.ArgumentParser(description="Training of a digit classifier that outlives its ranks.")
    parser.add_argument("--steps", type=int, default=400)
    parser.add_argument("--batch", type=int, default=64, help="samples a step, of all ranks together (64)")
    parser.add_argument("--lr", type=float, default=0.05)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--kill", type=int, metavar="RANK", help="this rank ends in the middle of step 50")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    x_train, y_train, x_test, y_test = load(arguments.seed, torch.float32)
    model = build(arguments.seed, torch.float32)
    inner = torch.optim.SGD(model.parameters(), lr=arguments.lr, momentum=0.9)

    comm = pycoll.init(on_failure="continue", wait=False)
    optimizer = pycoll.DistributedOptimizer(inner, model.named_parameters(), comm, on_failure="continue")
    batches = pycoll.data.Batches(len(x_train), arguments.batch, comm, seed=arguments.seed)
    handover = pycoll.Handover(model, optimizer, batches, comm)
    step, members = handover.grow(0), []  # who joins comes out of it with all that the others know
    while step < arguments.steps:
        for mine in batches:
            if comm.members != members:
                members = comm.members
                if comm.rank == 0:
                    print(f"step {step}: {comm.size} ranks, members {members}", flush=True)
            if step == 50 and members[comm.rank] == arguments.kill:
                os.kill(os.getpid(), signal.SIGKILL)
            optimizer.zero_grad()
            loss = functional.cross_entropy(model(x_train[mine]), y_train[mine])
            (pycoll.data.scale(len(mine), comm=comm) * loss).backward()
            optimizer.step()
            step = handover.grow(step + 1)
            if step == arguments.steps:
                break

    with torch.no_grad():
        accuracy = (model(x_test).argmax(1) == y_test).double().mean().item()
    if comm.rank == 0:
        print(f"step {step}: {comm.size} ranks, members {comm.members}, test accuracy {accuracy:.2%}")


if __name__ == "__main__":
    main()
