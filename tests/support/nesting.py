"""The table of launchers inside launchers. workers/nested.py is the task that the outer launcher starts."""

import json
import re
from dataclasses import asdict, dataclass
from itertools import product
from pathlib import Path

from pycoll.runtime.control.sockets import free_port

WORKER = Path(__file__).parents[1] / "workers" / "nested.py"


@dataclass
class Nesting:
    """each: processes in a task. init: "before" or "after" torch's group. has_mpi: `comm.mpi` has to work."""

    inner: str
    each: int
    init: str
    backend: str = "gloo"
    has_mpi: bool = False

    def __str__(self):
        return f"{self.inner}-{self.each}-{self.init}-{self.backend}".replace(" ", "_")

    @property
    def is_job_per_task(self):
        return self.inner.startswith(("pycoll run", "torchrun alone"))

    def argument(self, tasks, folder, host="127.0.0.1"):
        """host: of the last task, which has rank 0."""
        place = {"tasks": tasks, "folder": str(folder), "host": host, "port": free_port()}
        return json.dumps(asdict(self) | place | {"is_job_per_task": self.is_job_per_task})

    def check(self, tasks, done):
        """Rank r has the gradient r + 1, so one step of SGD from 0 ends at minus the mean of 1 to `size`."""
        jobs, size = (tasks, self.each) if self.is_job_per_task else (1, tasks * self.each)
        is_early = (self.inner, self.init) == ("spawn", "before")
        wanted = [[r, *((0, 1) if is_early else (r, size)), r, size, -(size + 1) / 2] for r in range(size)] * jobs
        results = map(json.loads, re.findall(r"result (.*)", done.stdout))
        assert done.returncode == 0 and sorted(results) == sorted(wanted), done


# torch's backend is Gloo in one half of the table and pycoll in the other, for each launcher and each order of calls.
TABLE = [
    Nesting(inner, each, init, "gloo" if (each == 2) == (init == "after") else "pycoll")
    for launcher, each, init in product(("spawn", "torchrun", "pycoll run", "none"), (2, 1), ("after", "before"))
    for inner in ["spawn with variables" if (launcher, init) == ("spawn", "before") else launcher]
    if (inner, each) != ("none", 2)
]
