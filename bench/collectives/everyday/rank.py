"""One rank: "python -m mpi4py -m collectives.everyday.rank FOLDER" measures what FOLDER/order.json says.

Rank 0 writes the versions and then a line for each cell into FOLDER/answers.
"""

import gc
import json
import os
import signal
import sys
from pathlib import Path
from typing import Any

from harness.buffers import Gradients, Values
from harness.calls import Cell, Timer
from harness.libraries import Gloo, Library, Mpi4py, Mpi4pyOnHosts, Pycoll
from mpi4py import MPI

import pycoll

SECONDS = 120  # A rank that is this much late in starting or in a cell ends, also when nobody is left to end it.


def main() -> None:
    signal.alarm(SECONDS)
    folder, world = Path(sys.argv[1]), MPI.COMM_WORLD
    order = json.loads((folder / "order.json").read_text())
    rank, ranks, cores = world.rank, world.size, order["cores"]
    own_cores = [cores[rank]] if ranks <= len(cores) else cores
    os.sched_setaffinity(0, own_cores)
    place = {"rank": rank, "size": ranks, "address": order["address"]} if order["address"] else {}
    comm = pycoll.init(transport=order["transport"], **place)
    libraries: dict[str, Library] = {"pycoll": Pycoll(comm)}
    os.sched_setaffinity(0, cores)  # Gloo's threads inherit this. They are not to share the rank's one core.
    mpi4py, values = (Mpi4pyOnHosts, Gradients) if order["hosts"] > 1 else (Mpi4py, Values)
    for peer in order["peers"]:
        libraries[peer] = Gloo(f"file://{folder}/store", rank, ranks) if peer == "gloo" else mpi4py()
    os.sched_setaffinity(0, own_cores)

    def answer(line: dict[str, Any]) -> None:
        if rank == 0:
            with (folder / "answers").open("a") as file:
                print(json.dumps(line), file=file)

    answer({name: library.version for name, library in libraries.items()})
    timer = Timer(libraries, lambda array: world.Allreduce(MPI.IN_PLACE, array, MPI.MAX), values)
    gc.disable()  # A collection would be charged to whichever call it falls into.
    for cell in order["cells"]:
        signal.alarm(SECONDS + int(len(libraries) * order["seconds"]))
        answer(timer.measure(Cell(*cell), order["seconds"]))
    if isinstance(gloo := libraries.get("gloo"), Gloo):
        gloo.close()


if __name__ == "__main__":
    main()
