"""All runs of all chosen workloads and settings, and the document that has them."""

from __future__ import annotations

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
from .plan import RANKS, SETTINGS
from .results import SCHEMA
from .steps import save_llama
from .team import Failure


def measure(arguments: argparse.Namespace) -> dict[str, Any]:
    """Writes the file after each workload, so that a run that is ended early keeps what it has."""
    document = _empty_document(arguments)
    obstacles = {setting: places.obstacle(setting) for setting in arguments.settings}
    document["skipped"] = [f"Skipped {SETTINGS[setting]}: {why}." for setting, why in obstacles.items() if why]
    settings = [setting for setting, why in obstacles.items() if not why]
    with tempfile.TemporaryDirectory() as folder:
        if "tp_decode" in arguments.workloads:  # A fork does it, since every rank would inherit this process's heap.
            with ProcessPoolExecutor(1, FORK) as pool:
                pool.submit(save_llama, folder).result()
        for run, setting in itertools.product(range(1, arguments.runs + 1), settings):
            # The targets on shared memory are the narrowest, so it gets most rounds.
            seconds = arguments.seconds * (1 if setting == "shm" else 1 / 3)
            with places.placement(setting, folder) as place:
                for workload in arguments.workloads:
                    title, began = f"run {run}, {setting}, {workload}", time.monotonic()
                    try:
                        result = rounds.measure(workload, place, seconds)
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
        "settings": {"ranks": RANKS, "runs": arguments.runs, "seconds": arguments.seconds, **variables},
        "skipped": [],
        "failures": [],
        "results": [],
    }
