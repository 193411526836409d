"""All runs of all chosen workloads and settings, and the document that has them."""

import argparse
import itertools
import os
import platform
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from importlib.metadata import version
from typing import Any

from harness import machine
from harness.document import write
from harness.processes import FORK

from . import places, rounds
from .plan import SETTINGS
from .results import SCHEMA
from .steps import save_llama
from .team import Failure


def measure(arguments: argparse.Namespace) -> dict[str, Any]:
    """Writes the file after each workload, so that a run that is ended early keeps what it has."""
    document = _empty_document(arguments)
    chosen = {name: [w for w in arguments.workloads if w in SETTINGS[name].workloads] for name in arguments.settings}
    obstacles = {name: places.obstacle(name) if chosen[name] else "these workloads do not run there" for name in chosen}
    for why in filter(None, dict.fromkeys(obstacles.values())):
        document["skipped"].append(f"Skipped {', '.join(name for name in chosen if obstacles[name] == why)}: {why}.")
    settings = [setting for setting, why in obstacles.items() if not why]
    with tempfile.TemporaryDirectory() as folder:
        if any("tp_decode" in chosen[setting] for setting in settings):
            # A fork does it, since every rank would inherit this process's heap.
            with ProcessPoolExecutor(1, FORK) as pool:
                pool.submit(save_llama, folder).result()
        for run, setting in itertools.product(range(1, arguments.runs + 1), settings):
            # The targets on shared memory are the narrowest, so it gets most rounds.
            seconds = arguments.seconds * (1 if setting == "shm" else 1 / 3)
            ranks = SETTINGS[setting].ranks
            with places.placement(setting, folder) as place:
                for workload in chosen[setting]:
                    title, began = f"run {run}, {setting}, {workload}", time.monotonic()
                    try:
                        result = {"ranks": ranks, **rounds.measure(workload, ranks, place, seconds)}
                        document["results"].append({"setting": setting, "workload": workload, "run": run, **result})
                    except Failure as failure:
                        document["failures"].append(f"{title}: {failure}")
                    print(f"... {title}: {time.monotonic() - began:.0f} s", flush=True)
                    write(arguments.json, document)
    return document


def _empty_document(arguments: argparse.Namespace) -> dict[str, Any]:
    tuning = ("PYCOLL_", "GLOO_", "OMP_", "MALLOC_", "GLIBC_")
    variables = {
        name: value
        for name, value in os.environ.items()
        if name.startswith(tuning) and not any(word in name for word in ("SECRET", "KEY", "TOKEN"))
    }
    packages = {name: version(name) for name in ("pycoll-collectives", "torch", "transformers")}
    return {
        "schema": SCHEMA,
        "environment": machine.describe(),
        "versions": {**packages, "Python": platform.python_version()},
        "settings": {"runs": arguments.runs, "seconds": arguments.seconds, **variables},
        "skipped": [],
        "failures": [],
        "results": [],
    }
