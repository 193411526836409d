"""Runs one script on Gloo, and then in new ranks with pycoll in Gloo's place: as it is, and with the option."""

import logging
import os
import tempfile
import time
import warnings
from datetime import timedelta
from pathlib import Path
from typing import NamedTuple

import torch
import torch._dynamo  # Each rank would import it anew.
import torch.distributed as dist
from support.gloo import is_on_gloo
from support.links import pretend_rate
from support.namespaces import Forks
from support.waiting import DEADLINE

import _pycoll_startup.torch
import pycoll.torch.ddp.default_hook
import pycoll.torch.fsdp.default_fsdp  # noqa: F401  The same holds for these, which do nothing without the option.

from .compare import differences, differences_of_backends
from .draws import LAYOUTS
from .scripts import run


class Outcome(NamedTuple):
    """is_valid: the script has ended on Gloo. lines: what pycoll has said."""

    is_valid: bool
    faults: list[str]
    lines: list[str]


def try_script(script, hosts):
    def save(name, rank):
        torch.save(run(script), Path(folder, f"{name}{rank}"))

    def load(name):
        return [torch.load(file) for file in sorted(Path(folder).glob(f"{name}*"))]

    def on_gloo(rank):
        _start(replaces_gloo=False)
        save("gloo", rank)

    def on_pycoll(rank):
        _start(replaces_gloo=True)
        save("plain", rank)
        dist.barrier()
        os.environ["PYCOLL_CODEC"] = script.codec
        _pycoll_startup.torch.register()
        # Groups that decide apart are to choose different codecs.
        is_fast = script.other and (rank // 2 if script.is_transposed else rank % 2)
        with pretend_rate(1e7 if is_fast else 1e5):
            save("compressed", rank)

    with tempfile.TemporaryDirectory() as folder:
        for main in on_gloo, on_pycoll:
            errors, lines = _run_ranks(hosts, LAYOUTS[script.layout], main)
            if errors:
                return Outcome(main is on_pycoll, errors, lines)
        gloo, plain, compressed = map(load, ("gloo", "plain", "compressed"))
    faults = [*differences_of_backends(script, gloo, plain), *differences(script, plain, compressed, lines)]
    return Outcome(True, faults, lines)


def _start(*, replaces_gloo):
    warnings.simplefilter("ignore")
    # pytest's handlers would take the lines of "auto".
    logging.basicConfig(format="%(name)s: %(message)s", force=True)
    os.environ.update(GLOO_SOCKET_IFNAME="eth0", PYCOLL_REPLACE_GLOO=str(int(replaces_gloo)))
    _pycoll_startup.torch.register()
    dist.init_process_group("gloo", timeout=timedelta(seconds=DEADLINE))
    assert is_on_gloo(dist.group.WORLD) != replaces_gloo


def _run_ranks(hosts, places, main):
    """The ranks' errors, and what pycoll has said."""
    with Forks(hosts, places, main) as ranks:
        deadline = time.monotonic() + DEADLINE
        while ranks.running() and not any(each.returncode for each in ranks.wait(0.05)) and time.monotonic() < deadline:
            pass
        ended = ranks.wait(0)
    lines = [line for each in ended for line in each.stderr.splitlines() if line.startswith("pycoll")]
    errors = [each.stderr[-1500:] or f"exit code {each.returncode}" for each in ended if each.returncode]
    return errors or ["it hangs"] * any(each.returncode is None for each in ended), lines
