"""Snapshots, federations, MapReduce and the task pool, on one host."""

import itertools
import shutil
import tempfile
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.distributed.checkpoint as dcp
from harness.gloo import init_gloo
from harness.processes import FORK
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import pycoll
from pycoll import Communicator, federated, mapreduce
from sweep import models
from sweep.features import Act, feature, require

start = init_gloo


@contextmanager
def shared_folder(comm: Communicator) -> Iterator[Path]:
    folder = comm.broadcast_object(tempfile.mkdtemp() if comm.rank == 0 else None)
    try:
        yield Path(folder)
        comm.barrier()
    finally:
        if comm.rank == 0:
            shutil.rmtree(folder)


def snapshots(comm: Communicator, size: int, *, loads: bool) -> Iterator[tuple[Act, Act]]:
    model, steps = models.network(size), itertools.count(1)
    optimizer = pycoll.DistributedOptimizer(inner := models.adam(model), model.named_parameters())
    models.steps_of(comm, size, model, optimizer)()
    wanted = parameters_to_vector(model.parameters()).detach()
    with shared_folder(comm) as folder:
        snapshot = pycoll.Snapshot(model, optimizer, directory=folder / "own")

        def state() -> dict[str, Any]:
            return dict(zip(("model", "optimizer"), get_state_dict(model, inner), strict=True))

        def save() -> None:
            snapshot.save(next(steps))
            snapshot.wait()

        def peer_save() -> None:
            dcp.save(state(), storage_writer=dcp.FileSystemWriter(folder / "peer", overwrite=True))

        def peer_load() -> None:
            dcp.load(got := state(), checkpoint_id=folder / "peer")
            set_state_dict(model, inner, model_state_dict=got["model"], optim_state_dict=got["optimizer"])

        save()
        peer_save()
        yield (snapshot.load, peer_load) if loads else (save, peer_save)
        vector_to_parameters(torch.zeros_like(wanted), model.parameters())
        snapshot.load()
        require(parameters_to_vector(model.parameters()).equal(wanted), "a loaded model")
        snapshot.close()
    optimizer.close()


def rounds(comm: Communicator, count: int) -> Iterator[tuple[Act, Act]]:
    """Each client takes one step of SGD."""
    size, rate, loss = models.SIZES[1], 0.5, torch.nn.functional.mse_loss
    data = [(x := models.batch_of(size, client), x.sin()) for client in range(count)]
    clients = federated.TorchClients(models.network(size), loss, data, lr=rate, epochs=1, batch=models.BATCH)
    federation, model = federated.Federation(clients), models.network(size)
    optimizer, weights = torch.optim.SGD(model.parameters(), rate), parameters_to_vector(model.parameters()).detach()

    def by_hand() -> None:
        total = torch.zeros_like(weights)
        for x, y in data[comm.rank :: comm.size]:
            vector_to_parameters(weights.clone(), model.parameters())
            optimizer.zero_grad()
            loss(model(x), y).backward()
            optimizer.step()
            total += parameters_to_vector(model.parameters()).detach()
        torch.div(comm.allreduce(total), count, out=weights)

    yield partial(federation.run, 1), by_hand
    require(np.allclose(federation.parameters, weights, atol=1e-4), "the federation's model")


def pairs_of(line: str) -> Iterator[tuple[str, int]]:
    return ((word, 1) for word in line.split())


def words(mapper: Any, comm: Communicator, size: int) -> Iterator[tuple[Act, Act]]:
    ranks = np.random.default_rng(comm.rank).zipf(1.3, (size // comm.size // 10, 10)) % 100_000
    counts: list[dict[str, int]] = [{}, {}]
    with shared_folder(comm) as folder:
        file = folder / f"{comm.rank}.txt"
        file.write_text("".join(" ".join(f"w{each}" for each in line) + "\n" for line in ranks.tolist()))

        def own() -> None:
            counts[0] = dict(mapreduce.run(mapreduce.text(f"{folder}/*.txt"), mapper, "sum"))

        def by_hand() -> None:
            counts[1] = total = Counter()
            for each in comm.allgather_object(Counter(file.read_text().split())):
                total.update(each)

        yield own, by_hand
    require({key: n for each in comm.allgather_object(counts[0]) for key, n in each.items()} == counts[1], "a count")


def tasks(comm: Communicator, size: int) -> Iterator[tuple[Act, Act]]:
    """Both pools have a worker for each rank but the first. Only pycoll's starts and ends within the time."""
    wanted = list(range(size))
    with ProcessPoolExecutor(comm.size - 1, FORK) if comm.rank == 0 else nullcontext() as theirs:

        def run(pool: Any) -> None:
            if pool:
                require([each.result() for each in [pool.submit(abs, -i) for i in wanted]] == wanted, "a task's result")

        def own() -> None:
            with pycoll.TaskPool(comm) as pool:
                run(pool)

        yield own, partial(run, theirs)


WORDS, CHECKPOINT = (7_000, 700_000, 7_000_000), "torch's distributed checkpoint"
FEATURES = [
    feature("saving a snapshot", CHECKPOINT, "parameters", models.SIZES, partial(snapshots, loads=False)),
    feature("loading a snapshot", CHECKPOINT, "parameters", models.SIZES, partial(snapshots, loads=True)),
    feature("a federation's round", "a plain loop on both ranks", "clients", (3, 30, 300), rounds),
    feature("MapReduce with `Words`", "`Counter` on each rank", "words", WORDS, partial(words, mapreduce.Words())),
    feature("MapReduce with a function", "`Counter` on each rank", "words", WORDS, partial(words, pairs_of)),
    feature("`TaskPool.submit`", "`ProcessPoolExecutor`", "tasks", (30, 3_000, 30_000), tasks),
]
