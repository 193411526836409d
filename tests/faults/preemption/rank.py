"""Runs examples/preemptible.py unchanged, logs what it does, and carries out orders: rank.py LAUNCH_FOLDER ARGUMENT...

Orders are files in that folder: `hang.PID`, `raise`, `diverge`, and `finish` with the last step.
"""

import argparse
import hashlib
import json
import os
import runpy
import socket
import sys
import time
import urllib.request
from pathlib import Path

import torch

import pycoll
from pycoll.elastic.snapshot import writer
from pycoll.runtime.monitor.exporters import samples_of
from pycoll.runtime.monitor.journal import journal

EXAMPLE = Path(__file__).parents[3] / "examples" / "preemptible.py"
FOLDER = Path(sys.argv.pop(1))
PACE = 0.05  # seconds that a step sleeps
seen, counters = {}, {}


def log(event, **facts):
    line = json.dumps({"event": event, "pid": os.getpid(), "host": socket.gethostname(), "time": time.time(), **facts})
    with (FOLDER / "events").open("a") as file:
        file.write(line + "\n")


def after(owner, name, act):
    original = getattr(owner, name)

    def both(*given, **named):
        result = original(*given, **named)
        act(result, *given, **named)
        return result

    setattr(owner, name, both)


def state():
    """What all ranks must have in common."""
    optimizer = seen["optimizer"]
    weights = torch.cat([each.detach().flatten() for each in seen["model"].parameters()])
    momenta = [each["momentum_buffer"].flatten() for each in optimizer.state.values()]
    digest = hashlib.sha256(torch.cat([weights, *momenta]).nan_to_num().numpy()).hexdigest()[:16]
    rate = optimizer.param_groups[0]["lr"]
    return {"state": [digest, rate, seen["schedule"].last_epoch], "finite": bool(weights.isfinite().all())}


def on_snapshot(_result, _self, model, optimizer, *_, schedule):
    seen.update(model=model, optimizer=optimizer, schedule=schedule)
    model.register_forward_pre_hook(obey)


def obey(model, _inputs):
    time.sleep(PACE)
    if (FOLDER / f"hang.{os.getpid()}").exists():
        time.sleep(3600)
    if (FOLDER / "raise").exists():
        time.sleep(0.2 * pycoll.init().rank)
        raise RuntimeError("the campaign has ordered an error")


def diverge(optimizer, *_):
    """All ranks do so in the step that the order names."""
    if (FOLDER / "diverge").exists() and int((FOLDER / "diverge").read_text()) <= seen["schedule"].last_epoch:
        with torch.no_grad():
            optimizer.param_groups[0]["params"][-1][0] = float("nan")


def check_metrics(member):
    for name, samples in samples_of(journal()).items():
        keys = [(name, *labels.values()) for labels, _ in samples]
        if len(set(keys)) < len(keys):
            log("violation", what=f"{name} has a series twice")
        for key, (_, value) in zip(keys, samples, strict=True):
            if name.endswith("_total") and value < counters.get(key, 0):
                log("violation", what=f"{key} fell from {counters[key]} to {value}")
            counters[key] = value
    if seen.setdefault("scrapes", 0):
        return
    seen["scrapes"], port = 1, 9500 + int(os.environ.get("LOCAL_RANK", "0"))
    try:
        if os.environ.get("PYCOLL_SECURE"):  # A scrape would need a certificate.
            assert pycoll.runtime.monitor.observer.observer()._prometheus.port == port
        else:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://127.0.0.1:{port}") as page:
                assert f'rank="{member}"' in page.read().decode()
    except (OSError, AssertionError, AttributeError) as error:
        log("violation", what=f"member {member} does not serve its metrics at port {port}: {error!r}")


def on_grow(step, handover, _given):
    comm = handover.comm
    member = comm.members[comm.rank]
    check_metrics(member)
    if (FOLDER / "finish").exists():  # A rank that joins at the last step must know it too, as it would from --steps.
        seen["arguments"].steps = int((FOLDER / "finish").read_text())
    facts = {"counted": comm.metrics()["steps"], "local": os.environ.get("LOCAL_RANK"), "address": comm.join_address}
    log("step", step=step, member=member, members=comm.members, **facts, **state())


def on_written(_result, comm, _disk, _memory, written, _run):
    log("complete", step=written.step, hosts=list(dict.fromkeys(comm.hosts)))


after(argparse.ArgumentParser, "parse_args", lambda arguments, *_: seen.update(arguments=arguments))
after(pycoll.Snapshot, "__init__", on_snapshot)
after(pycoll.Snapshot, "save", lambda _result, _self, step: log("save", step=step, **state()))
after(pycoll.Snapshot, "load", lambda step, _self: log("load", step=step, joins="PYCOLL_JOIN" in os.environ, **state()))
after(writer.Writer, "close", lambda *_: log("close"))
after(pycoll.DistributedOptimizer, "_end_step", lambda _result, optimizer: diverge(optimizer))
after(pycoll.Handover, "grow", on_grow)
after(writer, "write", on_written)
log("start")
sys.path.insert(0, str(EXAMPLE.parent))
runpy.run_path(str(EXAMPLE), run_name="__main__")
