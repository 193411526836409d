"""Changes, swaps and cuts the files of an encrypted snapshot; for its tests and bench/run.py at_rest."""

import dataclasses
import logging
import random
import shutil
from collections import Counter
from pathlib import Path

import torch

import pycoll
from pycoll.elastic.snapshot.manifest import MANIFEST, File, Manifest
from support.launch import run_group

KEY = bytes(range(32))
KINDS = ("one byte", "swapped ranges", "swapped files", "cut")


class Weights(torch.nn.Module):
    """A state that tells its step and rank. As a module without parameters, it loads on any number of ranks."""

    def __init__(self, rank: int = 0, elements: int = 10_000) -> None:
        super().__init__()
        self.rank, self.elements, self.step = rank, elements, 0

    def state_dict(self) -> dict[str, torch.Tensor]:
        return {"secret_layer": torch.arange(self.elements) * self.step + self.rank}

    def load_state_dict(self, state: dict[str, torch.Tensor]) -> None:
        self.step = int(state["secret_layer"][1] - state["secret_layer"][0])
        assert torch.equal(state["secret_layer"], self.state_dict()["secret_layer"])


def tamper(content: bytes, kind: str, draw: random.Random) -> bytes:
    """Another content. Swapped ranges are as long as a few bytes, or as an encrypted chunk and aligned with one."""
    changed = bytearray(content)
    while changed == content:
        if kind == "one byte":
            changed[draw.randrange(len(content))] ^= draw.randrange(1, 256)
        elif kind == "cut":
            del changed[draw.randrange(len(content)) :]
        else:
            begin, size = (56, 16400) if len(content) > 40_000 and draw.random() < 0.5 else (0, draw.randint(1, 64))
            a, b = (begin + size * i for i in draw.sample(range((len(content) - begin) // size), 2))
            changed[a : a + size], changed[b : b + size] = content[b : b + size], content[a : a + size]
    return bytes(changed)


def fix_checksums(snapshot: Path) -> None:
    """What anybody can do who may write there."""
    manifest = Manifest.parse(snapshot / MANIFEST)
    files = {name: File.at(snapshot / name) for name in manifest.files}
    (snapshot / MANIFEST).write_text(dataclasses.replace(manifest, files=files).text())


def sweep(folder: Path, cases: int, seed: int) -> tuple[Counter[str], list[str]]:
    """Loads a snapshot of two ranks after each of so many alterations. In half of those that leave the manifest alone,
    its checksums are made to fit.

    Returns how many of each kind were refused, and those that were not.
    """

    def save(comm: pycoll.Communicator) -> None:
        weights = Weights(comm.rank)
        snapshot = pycoll.Snapshot(data=weights, directory=folder / "snapshots", encrypt=KEY)
        for weights.step in (1, 2):
            snapshot.save(weights.step)
        snapshot.close()

    run_group(2, save)
    genuine = {path: path.read_bytes() for path in sorted(folder.glob("snapshots/*/*"))}
    older, newer = sorted(folder.glob("snapshots/*"))
    shutil.rmtree(older)  # So there is nothing to fall back to.
    targets = [path for path in genuine if path.parent == newer]
    draw, found, missed, weights = random.Random(seed), Counter(), [], Weights()
    snapshot = pycoll.Snapshot(data=weights, directory=newer.parent, encrypt=KEY)
    logging.disable(logging.WARNING)
    try:
        for case in range(cases):
            kind, path = KINDS[case % len(KINDS)], draw.choice(targets)
            if kind == "swapped files":
                other = draw.choice([other for other in genuine if other != path])
                path.write_bytes(genuine[other])
                if other in targets:
                    other.write_bytes(genuine[path])
            else:
                path.write_bytes(tamper(genuine[path], kind, draw))
            if draw.random() < 0.5 and (newer / MANIFEST).read_bytes() == genuine[newer / MANIFEST]:
                fix_checksums(newer)
            try:
                snapshot.load()
                missed.append(f"case {case}: {kind}, {path.name}")
            except pycoll.Error:
                found[kind] += 1
            for path in targets:
                path.write_bytes(genuine[path])
    finally:
        logging.disable(logging.NOTSET)
    assert missed or weights.step == 0, "a load that failed has changed the state"
    assert snapshot.load() == weights.step == 2
    snapshot.close()
    return found, missed
