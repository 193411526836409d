"""One host of endurance.py: forks a rank, and another one whenever that is killed.

endurance_rank.py FOLDER MODEL HOST NAMES...

Ranks are forked because all hosts share this machine's cores: an `import torch` would take seconds of them from the
ranks that train, which it does not where hosts are machines.
"""

import json
import os
import sys
import time
import traceback
from pathlib import Path

import numpy as np

import pycoll
from recovery.endurance_tasks import BATCH, X, accuracy_of, build, loss_of

LOOK = 10  # steps from one look for the file "end" to the next
TIMEOUT = 120


def run_rank(folder: Path, name: str, host: int, names: list[str]) -> None:
    place = {} if "PYCOLL_JOIN" in os.environ else {"rank": host, "size": len(names), "address": names[0]}
    comm = pycoll.init(TIMEOUT, on_failure="continue", wait=False, **place)
    while True:
        try:
            return train(folder, name, host, comm)
        except pycoll.PartitionLost:
            (folder / f"member.{host}").unlink(missing_ok=True)
            comm.rejoin(wait=False)


def train(folder: Path, name: str, host: int, comm: pycoll.ContinuingCommunicator) -> None:
    """Writes two lines a step: its epoch and this rank's samples; the members whose gradients count, and the time."""
    model, inner = build(name, 0)
    optimizer = pycoll.DistributedOptimizer(inner, model.named_parameters(), comm, on_failure="continue")
    batches = pycoll.data.Batches(len(X), BATCH, comm)
    handover = pycoll.Handover(model, optimizer, batches, comm)
    step = handover.grow(0)
    (folder / f"draft.{host}").write_text(f"{os.getpid()} {comm.join_address}")
    (folder / f"draft.{host}").rename(folder / f"member.{host}")
    with (folder / f"rank.{comm.members[comm.rank]}").open("a", buffering=1) as log:
        while True:
            for mine in batches:
                # At the loop's head, so that who has just joined does it as the others do.
                if step % LOOK == 0 and comm.allreduce(np.array([(folder / "end").exists()]), "max")[0]:
                    (folder / f"accuracy.{host}").write_text(str(accuracy_of(model)))
                    return
                print(json.dumps(["takes", step, batches.epoch, mine]), file=log)
                optimizer.zero_grad()
                (pycoll.data.scale(len(mine), comm=comm) * loss_of(model, mine)).backward()
                optimizer.step()
                print(json.dumps(["counts", step, optimizer.members, time.monotonic()]), file=log)
                step = handover.grow(step + 1)


def main() -> None:
    folder, name, host, names = Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]), sys.argv[4:]
    build(name, 0)  # a process's first optimizer imports more of torch
    _ = pycoll.Handover
    while not (folder / "end").exists():
        if not (child := os.fork()):
            try:
                run_rank(folder, name, host, names)
            except BaseException:
                (folder / f"error.{os.getpid()}").write_text(traceback.format_exc())
            os._exit(0)
        os.waitpid(child, 0)
        (folder / f"member.{host}").unlink(missing_ok=True)
        time.sleep(1)
        os.environ["PYCOLL_JOIN"] = ",".join(file.read_text().split()[1] for file in folder.glob("member.*"))


if __name__ == "__main__":
    main()
