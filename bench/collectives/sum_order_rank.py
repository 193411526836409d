"""A rank of bench/run.py sum_order: `sum_order_rank.py search`, `sites` or `invariant`. Rank 0 prints a JSON line."""

import json
import os
import sys
import time
from typing import Any

from harness.calls import Cell, Timer
from harness.libraries import Pycoll

import pycoll
from pycoll.comm import communicator
from pycoll.comm.internal import link_speed, site_of

KINDS = ("allreduce", "reduce_scatter", "reduce", "allgather", "broadcast")


def seconds_of(comms: list[Any], kind: str, nbytes: int) -> list[float]:
    """The time of a call on each communicator."""
    timer = Timer({str(i): Pycoll(comm) for i, comm in enumerate(comms)}, lambda x: comms[0].allreduce(x, "max"))
    results = timer.measure(Cell("numpy-float32", nbytes, kind), 0.5).values()
    if any(each["wrong"] for each in results):
        raise SystemExit(f"{kind} of {nbytes} bytes is wrong")
    return [each["us"] / 1e6 for each in results]


def main() -> None:
    spent, search = [0.0], communicator.with_found_sites

    def timed(*arguments: Any) -> Any:
        begin, roster = time.perf_counter(), search(*arguments)
        spent.append(time.perf_counter() - begin)
        return roster

    communicator.with_found_sites = timed  # type: ignore[assignment]
    comm = pycoll.init(rank=int(os.environ["RANK"]), size=int(os.environ["WORLD_SIZE"]), address=os.environ["ADDRESS"])
    result: dict[str, Any] = {"found": "".join(map(str, site_of(comm))), "search_seconds": spent[-1]}
    if sys.argv[1] == "sites":
        result["seconds"] = {kind: seconds_of([comm], kind, 4 << 20)[0] for kind in KINDS}
    elif sys.argv[1] == "invariant":
        fixed, speed = comm.dup(), link_speed(comm)
        link = speed._asdict() if speed else {}
        fixed._set_order(site_of(comm), True, **link)  # So both are timed in turns, in one run.
        result["seconds"] = {
            f"{kind} {nbytes}": seconds_of([comm, fixed], kind, nbytes)
            for kind in KINDS[:3]
            for nbytes in (32, 1 << 10, 16 << 10, 256 << 10, 1 << 20, 8 << 20)
        }
    if comm.rank == 0:
        print(json.dumps(result))


if __name__ == "__main__":
    main()
