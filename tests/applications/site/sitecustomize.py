"""Python imports this before every process of an application. It records which backends the process really uses."""

import functools
import json
import os
import sys
from importlib.util import find_spec
from pathlib import Path

FOLDER = Path(os.environ["RESULTS_FOLDER"])


def watch_gloo(c10d):
    """Leaves a file when Gloo's C++ class is constructed, whoever does it and whatever the group is then called."""
    construct = c10d.ProcessGroupGloo.__init__

    def recording(*given, **named):
        (FOLDER / f"gloo-{os.getpid()}").touch()
        construct(*given, **named)

    c10d.ProcessGroupGloo.__init__ = recording


def watch_results(task):
    """Describes a rank's groups when it saves its results. At exit they are gone, and Ray kills its actors."""
    save = task.save

    @functools.wraps(save)
    def recording(**results):
        rank = sys.modules["torch.distributed"].get_rank()
        (FOLDER / f"groups-{rank}.json").write_text(json.dumps(describe_groups()))
        save(**results)

    task.save = recording


def describe_groups():
    c10d = sys.modules["torch.distributed.distributed_c10d"]
    return [{"backend": c10d.get_backend(group), "stats": stats_of(group)} for group in c10d._world.pg_map]


def stats_of(group):
    """None for a group that is not pycoll's."""
    if "pycoll" not in sys.modules:
        return None
    from pycoll.torch import ProcessGroup

    if not isinstance(group, ProcessGroup):
        return None
    return {name: group.communicator.stats()[name] for name in ("operations", "wire_bytes")}


WATCHERS = {"torch.distributed.distributed_c10d": watch_gloo, "task": watch_results}


class Finder:
    """Calls a watcher once the application has imported its module, so that the order of imports stays as it is."""

    @staticmethod
    def find_spec(name, path=None, target=None):
        watch = WATCHERS.pop(name, None)
        if watch is None:
            return None
        spec = find_spec(name)
        execute = spec.loader.exec_module

        def exec_module(module):
            execute(module)
            watch(module)

        spec.loader.exec_module = exec_module
        return spec


sys.meta_path.insert(0, Finder)
