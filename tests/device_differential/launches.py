"""Forks the ranks of one seed, which decides their machines and the mock's settings, and runs its programs on them."""

import faulthandler
import gc
import json
import multiprocessing
import os
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

from cuda_stand_in import runtime

import pycoll
from pycoll import _core
from pycoll.runtime.bootstrap import group
from pycoll.runtime.control.sockets import free_port

from .costs import Costs
from .differences import calls_sent_dense, differences
from .draw import draw_program
from .perform import perform
from .places import CupyDevice, Host, TorchDevice

PROGRAMS = 30  # Each seed has so many.
DEVICES = 8
# Each rank's machine, in some variants.
LAYOUTS = {
    "one machine": [[0, 0], [0, 0, 0], [0, 0, 0, 0]],
    "a machine for each rank": [[0, 1], [0, 1, 2]],
    "no peer access": [[0, 0], [0, 0, 0], [0, 0, 0, 0]],
    "two machines with two ranks each": [[0, 0, 1, 1], [0, 1, 0, 1]],
    "two machines with four ranks each": [[0, 0, 0, 0, 1, 1, 1, 1], [0, 1] * 4],
    "unequal machines": [[0, 0, 1], [0, 1, 1, 1], [0, 1, 0, 1, 1], [0, 0, 1, 2, 2]],
    "two machines with no peer access": [[0, 0, 1, 1], [0, 1, 1]],
}


@dataclass(frozen=True)
class Launch:
    seed: int
    layout: str
    machines: list[int]  # Each rank has an entry here, and in the next three.
    devices: list[int]
    colors: list[int]  # These and the keys split the group "part" off.
    keys: list[int]
    mock: dict[str, int]
    round_trip: float  # seconds that the ranks take for measured


def draw_launch(seed: int) -> Launch:
    """Any 14 seeds in a row have each layout with and without the race detector."""
    random, (turn, place) = Random(seed), divmod(seed, len(LAYOUTS))
    layout = list(LAYOUTS)[place]
    machines = random.choice(LAYOUTS[layout])
    size, first = len(machines), random.randrange(DEVICES)
    share_a_device = layout == "one machine" and random.random() < 0.25
    devices = [first if share_a_device else (first + rank) % DEVICES for rank in range(size)]
    colors = [0] * size if size == 2 else [0, 0, *(random.randrange(2) for _ in range(size - 2))]
    mock = {"seed": random.randrange(1, 1 << 20), "devices": DEVICES, "no_peer": int("no peer access" in layout)}
    mock["races"] = (turn + place) % 2
    colors, keys = random.sample(colors, size), random.sample(range(size), size)
    return Launch(seed, layout, machines, devices, colors, keys, mock, random.choice([50e-6, 50e-6, 5e-3]))


@dataclass
class Outcome:
    failures: dict[int, list[str]] = field(default_factory=dict)  # By the program's index.
    counts: Counter[str] = field(default_factory=Counter)


def run_launch(launch: Launch, indices: Sequence[int], timeout: float) -> Outcome:
    """If the ranks end in a program, new ones run the rest."""
    outcome, left = Outcome(), list(indices)
    while left:
        with tempfile.TemporaryDirectory(prefix="pycoll-test-") as name:
            folder, ranks = Path(name), range(len(launch.machines))
            ended_well = _run_ranks(launch, left, timeout, folder)
            notes = [list(map(json.loads, (folder / f"notes.{rank}").read_text().splitlines())) for rank in ranks]
            outputs = [(folder / f"output.{rank}").read_text()[-3000:] for rank in ranks]
        done = min(len(each) // 2 for each in notes)  # A rank notes each program, and then how it went.
        for position, index in enumerate(left[:done]):
            programs, verdicts = ([each[2 * position + half] for each in notes] for half in (0, 1))
            outcome.counts.update(["programs", *verdicts[0]["kinds"]])
            if found := [f"rank {rank}, {line}" for rank in ranks for line in verdicts[rank]["differences"][:2]]:
                outcome.failures[index] = found + [f"rank {rank}: {programs[rank]}" for rank in ranks]
        if not ended_well:
            outcome.counts["programs"] += done < len(left)
            outcome.failures.setdefault(left[min(done, len(left) - 1)], []).extend(
                f"rank {rank} ended: {''.join(notes[rank][2 * done : 2 * done + 1])}\n{outputs[rank]}" for rank in ranks
            )
        left = left[done + 1 :]
    return outcome


def _run_ranks(launch: Launch, indices: Sequence[int], timeout: float, folder: Path) -> bool:
    """Whether all ended well. They are killed when one has failed, or none has noted anything for too long."""
    address, context = f"127.0.0.1:{free_port()}", multiprocessing.get_context("fork")
    notes = [folder / f"notes.{rank}" for rank in range(len(launch.machines))]
    ranks = []
    sys.stdout.flush()
    for rank, file in enumerate(notes):
        file.touch()
        (folder / f"output.{rank}").touch()
        ranks.append(context.Process(target=_rank, args=(launch, rank, address, indices, timeout, folder)))
        ranks[-1].start()
    try:
        while any(rank.is_alive() for rank in ranks) and not any(rank.exitcode for rank in ranks):
            if time.time() - max(file.stat().st_mtime for file in notes) > 2 * timeout:
                break
            time.sleep(0.02)
        for rank in ranks:
            rank.join(1)  # The others may have a word to say about the failure.
    finally:
        for rank in ranks:
            rank.kill()
            rank.join()
    for number, rank in enumerate(ranks):
        with (folder / f"output.{number}").open("a") as output:
            print(f"Its exit code is {rank.exitcode}.", file=output)
    return not any(rank.exitcode for rank in ranks)


def _rank(launch: Launch, rank: int, address: str, indices: Sequence[int], timeout: float, folder: Path) -> None:
    gc.freeze()
    output = os.open(folder / f"output.{rank}", os.O_WRONLY)
    os.dup2(output, 1)
    os.dup2(output, 2)
    runtime.forget()
    runtime.configure(**launch.mock, patience=int(timeout))
    os.environ.update(PYCOLL_INTERFACE="lo", PYCOLL_HEARTBEAT=str(timeout))
    group.node_key = lambda: f"machine-{launch.machines[rank]}"
    # The default algorithms, and so the bits, depend on it. A measured one would vary with the machine's load.
    _core.TcpLink.round_trip = property(lambda _: launch.round_trip)
    device, other = launch.devices[rank], (launch.devices[rank] + 1) % launch.mock["devices"]
    places = {"torch": TorchDevice("torch", device, other), "cupy": CupyDevice("cupy", device, other)}
    with (
        pycoll.init(timeout, rank=rank, size=len(launch.machines), address=address) as comm,
        (folder / f"notes.{rank}").open("w", buffering=1) as notes,
    ):
        # Each place has communicators of its own, because their counts of calls seed the codecs.
        of_host, of_device = (
            {"world": comm.dup(), "part": comm.split(launch.colors[rank], launch.keys[rank])} for _ in range(2)
        )
        for each in of_device.values():  # A group's first call tests the memory of peers, which takes copies.
            for algo in "auto", "hierarchical":
                each.allreduce(places["torch"].allocate(1), "max", algo=algo)
        places["torch"].finish()
        for index in indices:
            program = draw_program(f"{launch.seed}:{index}", rank, of_host, races=bool(launch.mock["races"]))
            print(json.dumps(str(program)), file=notes)
            faulthandler.dump_traceback_later(1.5 * timeout, exit=True, file=output)
            wanted = perform(program, Host(program.library), of_host)
            costs = Costs(places[program.library], launch.machines, launch.round_trip)
            got = perform(program, places[program.library], of_device)
            excesses, is_bounded = costs.excesses(program, got, of_host, has_peers=not launch.mock["no_peer"])
            kinds = [
                "refused calls" if (0, number, "error") in wanted else call.method
                for number, call in enumerate(program.calls)
            ]
            dense = set().union(*comm.allgather_object(calls_sent_dense(wanted)))
            verdict = {
                "differences": [*differences(program, wanted, got, dense), *excesses],
                "kinds": [program.library, *kinds, *["bounded in bytes"] * is_bounded],
            }
            print(json.dumps(verdict), file=notes)
            comm.barrier()
