"""A rank that uses more and more of pycoll, and writes what has changed in its process to FOLDER/RANK.json.

    process_changes.py FOLDER numpy|torch

The file maps each stage to its changes so far, as pairs of a section of docs/reference/process.md and a name.
"""

import atexit
import contextlib
import ctypes
import gc
import itertools
import json
import logging
import os
import re
import resource
import signal
import sys
import threading
from pathlib import Path
from types import FunctionType

import numpy as np

OURS = ("pycoll", "_pycoll")
LIMITS = {name: number for name, number in vars(resource).items() if re.match("RLIMIT_(?!OFILE)", name)}
registered = set()


def record_callers(module, name):
    """Python cannot list these handlers."""
    original = getattr(module, name)

    def register(*args, **kwargs):
        if (caller := sys._getframe(1).f_globals["__name__"]).startswith(OURS):
            registered.add(caller if module is atexit else "os.register_at_fork")
        return original(*args, **kwargs)

    setattr(module, name, register)


def is_ours(thing, depth=1):
    """functools.wraps copies a function's module, but not its globals. A patch may also lie in a closure."""
    if type(thing) is not FunctionType:
        return str((thing if type(thing) is type else type(thing)).__module__).startswith(OURS)
    for cell in (depth and thing.__closure__) or ():
        with contextlib.suppress(ValueError):  # The cell is empty.
            if is_ours(cell.cell_contents, 0):
                return True
    return str(thing.__globals__.get("__name__")).startswith(OURS)


def patches():
    """The attributes of all other modules and of their classes that are pycoll's, or are tables of hooks with one."""
    for title, module in list(sys.modules.items()):
        if title.startswith((*OURS, "__main__", "__mp_main__")):
            continue
        for name, value in list(getattr(module, "__dict__", {}).items()):
            if is_ours(value) or ("hooks" in name and isinstance(value, dict) and any(map(is_ours, value.values()))):
                yield getattr(value, "__name__", name)  # Some modules import a function under another name.
            elif issubclass(type(value), type) and value.__module__ == title:
                yield from (f"{value.__name__}.{key}" for key, member in vars(value).items() if is_ours(member))
    for finder in filter(is_ours, sys.meta_path):
        if "editable" not in finder.__module__:  # That one is the installer's.
            yield finder.__module__


def listeners():
    own = set()
    for descriptor in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):
            own.update(re.findall(r"socket:\[(\d+)", str(descriptor.readlink())))
    for table in ("tcp", "tcp6", "udp", "udp6", "unix"):
        with contextlib.suppress(FileNotFoundError):
            for row in map(str.split, Path("/proc/net", table).read_text().splitlines()[1:]):
                if table == "unix" and row[6] in own and int(row[3], 16):
                    yield row[7]
                elif table != "unix" and row[9] in own and (row[3] == "0A" or "udp" in table):
                    yield f"{table[:3]}:{int(row[1].rpartition(':')[2], 16)}"


def signals():
    masks = re.findall(r"Sig(?:Cgt|Ign|Blk):\s*(\w+)", Path("/proc/self/status").read_text())
    return {each.name: ([int(m, 16) >> each - 1 & 1 for m in masks], signal.getsignal(each)) for each in signal.Signals}


def other_state():
    entries = ctypes.POINTER(ctypes.c_char_p).in_dll(ctypes.CDLL(None), "environ")  # os.environ misses C's setenv.
    state = dict(os.fsdecode(entry).split("=", 1) for entry in itertools.takewhile(bool, entries))
    state |= {name: resource.getrlimit(number) for name, number in LIMITS.items()}
    state |= {"sched_setaffinity": os.sched_getaffinity(0), "nice": os.nice(0), "cwd": Path.cwd()}
    state |= {"gc": (gc.isenabled(), gc.get_threshold()), "switch interval": sys.getswitchinterval()}
    return state | {"tracing": (sys.gettrace(), sys.getprofile()), "root logger": list(logging.root.handlers)}


def native_threads():
    return set(map(int, os.listdir("/proc/self/task"))) - {thread.native_id for thread in threading.enumerate()}


def differing(before, now):
    return [name for name in before | now if before.get(name) != now.get(name)]


def main(folder, framework):
    if framework == "torch":
        import torch
        import torch.distributed as dist

        model = torch.nn.Linear(256, 256)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)  # It imports Dynamo, which sets variables.
    record_callers(atexit, "register")
    record_callers(os, "register_at_fork")
    resource.setrlimit(resource.RLIMIT_NOFILE, (128, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    stages, threads, handlers, state = {}, native_threads(), signals(), other_state()

    def note(stage):
        names = [thread.name for thread in threading.enumerate()[1:]]
        changes = {
            "Threads": names + ["C++"] * len(native_threads() - threads),
            "Signals": differing(handlers, signals()),
            "Exit and fork": registered,
            "Hooks and patches": set(patches()),
            "Ports": set(listeners()),
            "Affinity, limits and environment": differing(state, other_state()),
        }
        stages[stage] = [(section, name) for section, names in changes.items() for name in names]

    note(f"import {framework}")
    import pycoll

    note("import pycoll")
    if "PYCOLL_TEST_HOSTS" in os.environ:
        pycoll.runtime.bootstrap.group.node_key = lambda: os.environ["RANK"]
    comm = pycoll.init(120)
    note("init()")
    comm.allreduce(np.ones(1 << 18), wait=False).wait()
    note("asynchronous calls")
    if framework == "torch":
        dist.init_process_group("pycoll", f"file://{folder}/store", rank=comm.rank, world_size=comm.size)
        note("init_process_group()")
        pycoll.DistributedOptimizer(optimizer, model.named_parameters(), comm).close()
        note("optimizers")
        optimizer = pycoll.DistributedOptimizer(optimizer, model.named_parameters(), comm, error_reset=True)
        model(torch.ones(256)).sum().backward()
        optimizer.step()
        optimizer.close()
        note("error reset")
        pycoll.DistributedOptimizer(optimizer.optimizer, model.named_parameters(), comm, codec="int8").close()
        note("compression")
    Path(folder, f"{comm.rank}.json").write_text(json.dumps(stages))
    assert comm.events() and comm.metrics() and comm.flight_record(folder).exists()
    comm.timeline()


if __name__ == "__main__":
    main(*sys.argv[1:])
