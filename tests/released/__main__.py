"""Writes a sample of each format that this pycoll stores into a new folder."""

import argparse
import json
import pickle
import shutil
import socket
import subprocess
import sys
import tempfile
from contextlib import AbstractContextManager
from copy import deepcopy
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import torch
from support.launch import run_forked
from torch.distributed.checkpoint import FileSystemWriter, metadata

import pycoll
from pycoll.runtime.membership import former_members
from pycoll.training.gradients.auto import auto_codec

from . import checkpoints, federations, logistic, reports, secure, trainer, workloads
from .workloads import AFTER, BEFORE, Training, numbers


def of_all_ranks(comm: pycoll.Communicator, own: Any) -> list[Any]:
    """Pickled first, so that the arrays do not come back as views of one message, which torch would save whole."""
    return [pickle.loads(each) for each in comm.allgather_object(pickle.dumps(own))]


def fixed_choice(name: str) -> AbstractContextManager[Any]:
    choice = auto_codec.Choice(*workloads.CHOSEN.get(name, ["none"]))
    return mock.patch.object(auto_codec, "choose", return_value=choice)


def states(comm: pycoll.Communicator) -> dict[str, Any]:
    found = {}
    for name in workloads.TRAININGS:
        with fixed_choice(name):
            training = Training(name, comm)
            own = {"parameters": training.run(BEFORE), "state": deepcopy(training.keeper.state_dict())}
            full = deepcopy(training.keeper.full_state_dict())
            found[name] = {"ranks": of_all_ranks(comm, own | {"later": training.finish()}), "full": full}

    federation = workloads.federation(comm)
    federation.run(len(BEFORE))
    state = deepcopy(federation.state_dict())
    federation.run(len(AFTER))
    found["federation"] = {"state": state, "later": federation.parameters}

    mixer, x = workloads.mixer(comm), numbers(256, comm.rank)
    for _ in BEFORE:
        mixer.mix(x)
    own, full = {"state": deepcopy(mixer.state_dict()), "x": x.copy()}, deepcopy(mixer.full_state_dict())
    for _ in AFTER:
        mixer.mix(x)
    mixer.close()
    found["gossip"] = {"ranks": of_all_ranks(comm, own | {"later": x}), "full": full}

    batches = workloads.batches(comm)
    epoch = iter(batches)
    next(epoch), next(epoch)
    found["batches"] = of_all_ranks(comm, {"state": batches.state_dict(), "later": [*epoch, *batches]})
    return found


def write_by_ranks(comm: pycoll.Communicator, folder: Path, scratch: Path) -> None:
    for _ in range(3):
        comm.allreduce(numbers(100, 0))
    comm.flight_record(folder / "flight")
    comm.timeline(folder / "timeline.json")
    for format in workloads.OUTPUTS:
        output, lines = str(folder / f"mapreduce-{format}"), workloads.LINES[comm.rank :: 2]
        pycoll.mapreduce.run(lines, workloads.words, "sum", output=output, format=format, comm=comm, memory="64GB")

    workloads.start_torch_group(comm, scratch)
    for name, saved in states(comm).items():
        if comm.rank == 0:
            torch.save(saved, folder / f"{name}.pt")
    for name in (name for name in workloads.TRAININGS if name in checkpoints.BY_TORCH):
        with fixed_choice(name):
            training = Training(name, comm)
            training.run(BEFORE)
            checkpoints.save(name, training, comm, folder)
            training.finish()
    federations.write(comm, folder / "federations")
    write_encrypted(comm, folder / "encrypted")
    for name in trainer.RUNS:
        later = trainer.run(name, scratch / name)
        comm.barrier()
        if comm.rank == 0:
            kept = folder / "trainer" / name
            unwanted = shutil.ignore_patterns("training_args.bin", "rng_state*")  # The first has paths in it.
            shutil.copytree(scratch / name / f"checkpoint-{BEFORE.stop}", kept, ignore=unwanted)
            torch.save(later, kept / "later.pt")


def write_sites(comm: pycoll.Communicator, folder: Path, scratch: Path) -> None:
    workloads.start_torch_group(comm, scratch)
    for name in workloads.SITES:
        with fixed_choice(name):
            training = Training(name, comm)
            own = {"parameters": training.run(BEFORE), "state": deepcopy(training.keeper.state_dict())}
            checkpoints.save(name, training, comm, folder)
            ranks = of_all_ranks(comm, own | {"later": training.finish()})
        if comm.rank == 0:
            torch.save({"ranks": ranks, "full": None}, folder / f"{name}.pt")


def write_encrypted(comm: pycoll.Communicator, folder: Path) -> None:
    """A snapshot, and each rank's file of a federation, encrypted and plain."""
    folder.mkdir(exist_ok=True)
    model = torch.nn.ParameterList([torch.from_numpy(numbers(64, comm.rank))])
    snapshot = workloads.encrypted_snapshot(model, comm, folder)
    snapshot.save(len(BEFORE))
    snapshot.close()
    federation = workloads.federation(comm)
    federation.run(len(BEFORE))
    federation.save(folder / f"federation-{comm.rank}", encrypt=workloads.KEY)
    federation.save(folder / f"federation-{comm.rank}.npz")


def write_alone(folder: Path) -> None:
    wires = {name: pycoll.codec.encode(numbers(300, 1), codec) for name, codec in workloads.CODECS.items()}
    np.savez_compressed(folder / "payloads.npz", **wires)
    np.savez_compressed(folder / "decoded.npz", **{name: pycoll.codec.decode(wire) for name, wire in wires.items()})
    pickles = {name: pickle.dumps(value, 4) for name, value in workloads.OBJECTS.items()}
    (folder / "pickles.pickle").write_bytes(pickle.dumps(pickles, 4))
    logistic.write(folder / "logistic")
    (folder / "invariant-sums.bin").write_bytes(workloads.invariant_sums())
    (folder / "policy.json").write_text(json.dumps(secure.POLICY_OPTIONS) + "\n")
    with mock.patch.object(former_members, "_file", return_value=folder / "members" / "addresses"):
        former_members.remember(mock.Mock(size=2), workloads.ADDRESSES)

    run = [sys.executable, "-m", "pycoll.cli", "run", "--launcher", "env", "-n", "2"]
    tune = ["tune", "--seconds", "0.002", "--most", "65536", "--factor", "32", "--output", folder / "tuned.json"]
    subprocess.run([*run, "-m", "pycoll.cli", *tune], stdout=subprocess.DEVNULL, timeout=300, check=True)
    assert '"auto"' in (folder / "tuned.json").read_text(), "no size has kept the default: write the samples again"
    (folder / "json-keys.json").write_text(json.dumps({name: reports.keys(name) for name in reports.COMMANDS}) + "\n")
    failing = ["--history", folder / "history.jsonl", "sh", "-c", "echo boom >&2; exit 3"]
    subprocess.run([*run, *failing], stderr=subprocess.DEVNULL, timeout=300)
    secure.job("--secure", "--audit", folder / "job-audit.jsonl", PYCOLL_SECRET=secure.SECRET).check_returncode()


def write_deployment(folder: Path, scratch: Path) -> None:
    secure.write_keys(folder / "keys")
    keys = secure.with_private_keys(folder / "keys", scratch / "keys")
    for name, deploy in {
        "deployment": secure.deploy,
        "private-deployment": secure.deploy_privately,
        "frozen-deployment": secure.deploy_frozen,
        "stopped-deployment": secure.deploy_with_stop,
    }.items():
        (site := scratch / name).mkdir()
        deploy(keys, site, secure.ROUNDS)
        shutil.copytree(site, folder / name, ignore=shutil.ignore_patterns("*.lock", "*.npy", "reports"))
    secure.write_intermediate(folder / "intermediate", scratch / "intermediate")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m released", description=__doc__)
    parser.add_argument("folder", type=Path, help="tests/released/VERSION")
    arguments = parser.parse_args()
    folder = arguments.folder.resolve()
    if folder.exists():
        parser.error(f"{folder} exists, and what was released is never written again")
    folder.mkdir(parents=True)

    # The files are published, so they are to say nothing of this machine. A pickled path comes in parts.
    private = [str(folder.parent), sys.prefix, str(Path(pycoll.__file__).parents[1]), "PosixPath"]
    private += [f'"{socket.gethostname()}"', f"{tempfile.gettempdir()}/", "PRIVATE KEY"]
    socket.gethostname = lambda: "sample-host"
    pycoll.runtime.monitor.clock.identity = lambda: "sample-clock"
    FileSystemWriter.storage_meta = lambda _: metadata.StorageMeta("snapshots")

    write_alone(folder)
    with tempfile.TemporaryDirectory() as scratch:
        write_deployment(folder, Path(scratch))
        ranks = run_forked(2, lambda comm: write_by_ranks(comm, folder, Path(scratch)), 300, 120)
    with tempfile.TemporaryDirectory() as scratch:
        ranks += run_forked(4, lambda comm: write_sites(comm, folder, Path(scratch)), 300, 120)
    if any(rank.code for rank in ranks):
        sys.exit("".join(rank.output for rank in ranks))
    for file in filter(Path.is_file, folder.rglob("*")):
        if found := [text for text in private if text.encode() in file.read_bytes()]:
            sys.exit(f"{file} has {found[0]} in it")


if __name__ == "__main__":
    main()
