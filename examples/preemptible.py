"""A job for machines that may be taken away: it survives lost ranks, admits replacements, and resumes after a restart.

    PYCOLL_METRICS=:9500 pycoll run --hosts a:2,b:2,c:2 --elastic 2:6 examples/preemptible.py

Snapshots go to each machine's own disk. A rank that gets SIGTERM has all ranks save, and then leaves. Run the same
command again until it exits with 0. docs/guide/failures.md explains each part.

    what happens             what the job does                                          what is lost
    a rank dies or hangs     continues, and replaces it if its host has a rank left     its residuals
    a machine gets SIGTERM   saves, and continues without that machine                  its residuals
    a machine vanishes       continues if the others have a quorum                      its residuals
    all get SIGTERM          saves and exits; the next run may lack one of the hosts    nothing
    all ranks crash          exits with their code; the next run loads the snapshot     the steps since then

Each host serves metrics at ports 9500 and 9501. A replacement takes its predecessor's port.
"""

import argparse
import signal
import sys
import threading

import numpy as np
import torch
from digits import build, load
from torch.nn import functional

import pycoll


def main():
    parser = argparse.ArgumentParser(description="Training of a digit classifier on preemptible machines.")
    parser.add_argument("--steps", type=int, default=400)
    parser.add_argument("--every", type=int, default=50, help="steps from one snapshot to the next (50)")
    parser.add_argument("--directory", default="snapshots", help="the same path on all machines (snapshots)")
    arguments = parser.parse_args()
    x, y, x_test, y_test = load(0, torch.float32)
    model = build(0, torch.float32)
    sgd = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)

    comm = pycoll.init(on_failure="continue", wait=False)
    optimizer = pycoll.DistributedOptimizer(sgd, model.named_parameters(), codec="elias:2", on_failure="continue")
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.999)
    batches = pycoll.data.Batches(len(x), 64)
    snapshot = pycoll.Snapshot(model, optimizer, batches, arguments.directory, schedule=schedule)
    handover = pycoll.Handover(model, optimizer, batches)
    step = handover.grow(snapshot.load() or 0)  # A replacement waits here until it has the others' state.
    if comm.rank == 0:
        print(f"starting at step {step} on {comm.size} ranks", flush=True)

    notice = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: notice.set())
    while step < arguments.steps:
        for mine in batches:
            optimizer.zero_grad()
            loss = functional.cross_entropy(model(x[mine]), y[mine])
            (pycoll.data.scale(len(mine), comm=comm) * loss).backward()
            optimizer.step()
            schedule.step()
            step += 1
            pycoll.trace.record(loss=loss, step=step)

            leaves = notice.is_set()
            if comm.allreduce(np.array([leaves], np.uint8), "max")[0] or step % arguments.every == 0:
                snapshot.save(step)  # This comes before grow(), since a joining rank begins at the top of the loop.
            if leaves:
                snapshot.close()
                sys.exit(128 + signal.SIGTERM)
            if handover.grow(step) == arguments.steps:
                break
    snapshot.save(step)
    snapshot.close()

    if comm.rank == 0:
        accuracy = (model(x_test).argmax(1) == y_test).double().mean().item()
        print(f"step {step}: members {comm.members}, test accuracy {accuracy:.2%}")


if __name__ == "__main__":
    main()
