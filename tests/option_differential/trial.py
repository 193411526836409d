"""Runs one script twice in the same forked ranks: first as it is, and then with the option installed."""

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

from .compare import differences
from .draws import LAYOUTS
from .scripts import run


class Outcome(NamedTuple):
    """is_valid: the script has ended on Gloo. lines: what pycoll has said."""

    is_valid: bool
    faults: list[str]
    lines: list[str]


def try_script(script, hosts):
    places = LAYOUTS[script.layout]

    def main(rank):
        warnings.simplefilter("ignore")
        # pytest's handlers would take the lines of "auto".
        logging.basicConfig(format="%(name)s: %(message)s", force=True)
        os.environ.update(GLOO_SOCKET_IFNAME="eth0", PYCOLL_REPLACE_GLOO="0")  # Only the codec is to differ.
        dist.init_process_group("gloo", timeout=timedelta(seconds=DEADLINE))
        assert is_on_gloo(dist.group.WORLD)
        torch.save(run(script), Path(folder, f"plain{rank}"))
        dist.barrier()
        os.environ["PYCOLL_CODEC"] = script.codec
        _pycoll_startup.torch.register()
        # Groups that decide apart are to choose different codecs.
        is_fast = script.other and (rank // 2 if script.is_transposed else rank % 2)
        with pretend_rate(1e7 if is_fast else 1e5):
            torch.save(run(script), Path(folder, f"compressed{rank}"))

    with tempfile.TemporaryDirectory() as folder, Forks(hosts, places, main) as ranks:
        deadline = time.monotonic() + DEADLINE
        while ranks.running() and not any(each.returncode for each in ranks.wait(0.05)) and time.monotonic() < deadline:
            pass
        ended = ranks.wait(0)
        lines = [line for each in ended for line in each.stderr.splitlines() if line.startswith("pycoll")]
        if any(each.returncode != 0 for each in ended):
            errors = [each.stderr[-1500:] or f"exit code {each.returncode}" for each in ended if each.returncode]
            return Outcome(len(list(Path(folder).glob("plain*"))) == len(places), errors or ["it hangs"], lines)
        runs = [[torch.load(file) for file in sorted(Path(folder).glob(name))] for name in ("plain*", "compressed*")]
    return Outcome(True, list(differences(script, *runs, lines)), lines)
