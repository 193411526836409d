"""Runs the experiments, each in a process of its own: "python -m gpu.beliefs", with bench and tests in PYTHONPATH.

It needs nvcc, and neither pycoll nor any package. This process never calls CUDA, so that it can fork.
"""

import argparse
import ctypes
import dataclasses
import os
import tempfile
import time
from multiprocessing.connection import Connection

import cuda_stand_in
from cuda_stand_in.runtime import get

from ..figures import Belief, fail, judge
from . import capture, devices, errors, files, kernels, memory, processes, scheduling, streams
from .child import Child
from .gpu import Gpu, Waits
from .table import TABLE, Broken, Experiment, NotChecked, Refuted

SUBJECTS = (devices, memory, scheduling, processes, streams, errors, capture, files)  # what matters most first
EXPERIMENTS = [each for subject in SUBJECTS for each in TABLE if each.run.__module__ == subject.__name__]
BROKEN = "the experiment raised"
ON_A_GPU = Waits(patience=0.5, glance=0.2, spin=2, process=10)
# A stand-in's kernels are threads, on a machine that may have other work.
ON_A_STAND_IN = Waits(patience=20, glance=0.02, spin=50, process=60)


def variables_of(experiment: Experiment, folder: str) -> dict[str, str]:
    """CUDA's variables are the experiment's. The stand-in's that are set already stay: they make another machine."""
    machine = {"STAND_IN_DEVICES": "2", "STAND_IN_TURNS": "" if experiment.by_mps else folder}
    given = {name: value for name, value in os.environ.items() if name.startswith("STAND_IN_")}
    return machine | experiment.variables | given


def check(experiment: Experiment, waits: Waits) -> Belief:
    def run(pipe: Connection) -> object:
        os.environ.update(variables_of(experiment, folder))
        return experiment.run(Gpu(waits))

    name, says = experiment.name, experiment.says
    try:
        with (
            tempfile.TemporaryDirectory(prefix="pycoll-turns-", ignore_cleanup_errors=True) as folder,
            Child(run, waits.process) as child,
        ):
            found = child.receive()
    except Refuted as seen:
        return Belief(name, says, "false", str(seen))
    except NotChecked as why:
        return Belief(name, says, "not checked", str(why))
    except Broken as error:
        return Belief(name, says, "not checked", f"{BROKEN} {error}")
    return Belief(name, says, "property", *found) if found else Belief(name, says, "holds")


def keep_driver_ready(pipe: Connection) -> None:
    """Without persistence mode, the driver takes seconds to set up a GPU that no process has open."""
    get("cudaGetDeviceCount", ctypes.c_int)
    pipe.poll(None)


def parse(words: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("names", nargs="*", metavar="NAME", help="only these experiments")
    add("--by-mps", action="store_true", help="those for an MPS that nobody else uses, in place of the others")
    add("--seconds", type=float, default=float("inf"), help="after which no experiment begins")
    add("--patience", type=float, help="seconds to wait for what should happen")
    add("--glance", type=float, help="seconds to wait for what should not")
    arguments = parser.parse_args(words)
    known = [each.name for each in EXPERIMENTS if each.by_mps == arguments.by_mps]
    if unknown := [name for name in arguments.names if name not in known]:
        parser.error(f"there is no experiment {unknown[0]!r}; there are {', '.join(known)}")
    arguments.names = arguments.names or known
    return arguments


def main(words: list[str] | None = None) -> None:
    arguments = parse(words)
    deadline = time.monotonic() + arguments.seconds
    given = {name: seconds for name in ("patience", "glance") if (seconds := getattr(arguments, name)) is not None}
    waits = dataclasses.replace(ON_A_GPU if cuda_stand_in.has_gpu() else ON_A_STAND_IN, **given)
    kernels.build(kernels.find_nvcc() or fail("no nvcc, neither in PATH nor in /usr/local/cuda/bin"))
    # Each visible GPU makes the start of every process longer, and no experiment needs a third.
    os.environ["CUDA_VISIBLE_DEVICES"] = ",".join(os.environ.get("CUDA_VISIBLE_DEVICES", "0,1").split(",")[:2])
    broken = []
    with Child(keep_driver_ready, waits.process):
        for each in (each for each in EXPERIMENTS if each.name in arguments.names):
            late = time.monotonic() > deadline
            belief = Belief(each.name, each.says, "not checked", "no time was left") if late else check(each, waits)
            judge(belief)
            if belief.seen.startswith(BROKEN):
                broken.append(belief)
    if broken:
        fail(f"{broken[0].name}: {broken[0].seen}")


if __name__ == "__main__":
    main()
