"""Seeded histories of a deployed federation, whose epsilon is compared with that of an independent accountant.

Each history starts a server and three parties several times, with other settings, and kills them within rounds. In
between, the server's state may be deleted or replaced by an older one. The accountant sees the messages, not a ledger.
"""

import argparse
import fcntl
import importlib.util
import itertools
import json
import math
import os
import random
import runpy
import signal
import sys
import tempfile
from collections import Counter
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import dp_accounting  # noqa: F401  It is imported once, before the forks.
import numpy as np
from support.federations import Deployment, Waves, identities
from support.waiting import DEADLINE, until

from pycoll import federated
from pycoll.federated.deployed.channel import Channel
from pycoll.federated.deployed.gateway import Gateway
from pycoll.federated.deployed.journal import Journal
from pycoll.federated.deployed.session import Session
from pycoll.federated.protocol import Kind

PARTIES, DELTA, TOLERANCE = ["a", "b", "c"], 1e-5, 0.02
ORDERS = np.array([*(1 + np.arange(1, 100) / 10), *range(11, 64), 128, 256])
_ROUNDING = 1e-6  # The relative error that two accountants' numerical methods may have.
_UPDATES = Kind.PLAIN, Kind.MASKED
#: Gives the epsilon of Gaussian mechanisms, each as its noise over the sensitivity and its sampling rate.
Accountant = Callable[[list[tuple[float, float]]], float]


@cache
def _divergences(noise: float, rate: float) -> np.ndarray:
    """The Renyi divergences of (1 - rate) N(0, noise) + rate N(1, noise) from N(0, noise), by their definition."""
    x, step = np.linspace(-12 * noise, ORDERS[-1] + 12 * noise, 2000, retstep=True)
    ratio = np.logaddexp(math.log1p(-rate) if rate < 1 else -math.inf, math.log(rate) + (x - 0.5) / noise**2)
    density = -0.5 * (x / noise) ** 2 + math.log(step / noise / math.sqrt(2 * math.pi))
    return np.logaddexp.reduce(density + ORDERS[:, None] * ratio, axis=1) / (ORDERS - 1)


def quadrature(mechanisms: list[tuple[float, float]]) -> float:
    """An accountant that needs no package."""
    total = sum(_divergences(*each) for each in mechanisms)
    return float(np.min(total + np.log1p(-1 / ORDERS) - np.log(DELTA * ORDERS) / (ORDERS - 1)))


def opacus() -> Accountant:
    """Only its analysis is loaded, because torch would slow every fork."""
    if not (spec := importlib.util.find_spec("opacus")):
        sys.exit("Opacus is missing: pip install --no-deps opacus")
    rdp = runpy.run_path(str(Path(spec.origin).parent / "accountants" / "analysis" / "rdp.py"))
    step = cache(lambda noise, rate: rdp["compute_rdp"](q=rate, noise_multiplier=noise, steps=1, orders=ORDERS))
    return lambda steps: rdp["get_privacy_spent"](orders=ORDERS, rdp=sum(step(*s) for s in steps), delta=DELTA)[0]


def _before(owner: type, name: str, action: Callable[..., object]) -> None:
    method = getattr(owner, name)
    setattr(owner, name, lambda self, *arguments: (action(self, *arguments), method(self, *arguments))[1])


class _Clients(Waves):
    count = 4

    def __len__(self) -> int:
        return 1


class _Start:
    """One start of all processes, which lasts until the server is killed."""

    def __init__(self, draw: random.Random, keys: Path, folder: Path, may_be_plain: bool) -> None:
        self.kind = draw.choices([federated.Central, federated.Local, None], [4, 4, may_be_plain])[0]
        self.noise, self.rate = draw.choice([0.8, 1.5, 3.0, 6.0]), draw.choice([0.3, 0.6, 1.0, 1.0])
        self.method = federated.Method(
            sample=federated.Poisson(self.rate),
            secure=draw.choice([None, None, federated.Secure(1.0)]),
            privacy=self.kind and self.kind(draw.choice([0.5, 2.0]), self.noise),
            seed=draw.randrange(1 << 30),
        )
        self.point = draw.choice([(Gateway, "next"), (Journal, "commit"), (Journal, "announce")])
        self.calls = draw.randint(1, 14 if self.point[0] is Gateway else 5)
        self.fates = {name: draw.choice(["in training", "after sending", *[""] * 6]) for name in PARTIES}
        self.keys, self.folder, self.site = keys, folder, Deployment(keys, folder)

    def note(self, event: str, who: str, value: Any = None) -> None:
        with (self.folder / "events").open("a") as file:
            file.write(json.dumps([event, who, value]) + "\n")

    def note_epsilon(self, who: str, federation: federated.Federation) -> None:
        # Without privacy in the method, a process that has seen no private round has no account to ask.
        if self.kind or who == "server":
            self.note("epsilon", who, federation.epsilon(DELTA))

    def die(self, who: str) -> None:
        self.note("kill", who)
        os.kill(os.getpid(), signal.SIGKILL)

    def serve(self) -> None:
        files = self.keys / "server", self.folder / "state"
        server = federated.Server(self.site.port, PARTIES, *files, host="127.0.0.1", least=3, timeout=DEADLINE)
        federation, calls = federated.Federation(_Clients(), self.method, deployment=server), itertools.count(1)

        def post(_: Gateway, request: Any, *rest: Any) -> None:
            if self.kind is not federated.Local and request.kind in (Kind.PLAIN, Kind.KEYS):
                self.note("round", "server", [self.noise if self.kind else 0, self.rate])

        def assign(session: Session, request: Any) -> None:
            if self.kind is federated.Local and request.kind in _UPDATES:
                self.note("asked", PARTIES[session.client], [self.noise / 2, 1])

        def end(*_: Any) -> None:
            if next(calls) > self.calls:
                self.note_epsilon("server", federation)
                self.die("server")

        _before(Gateway, "post", post)
        _before(Session, "assign", assign)
        _before(*self.point, end)
        self.note_epsilon("server", federation)
        federation.run(1000)

    def join(self, name: str, fate: str) -> None:
        party = federated.Party(self.site.address, self.keys / name, self.folder / name, timeout=DEADLINE)
        federation = federated.Federation(_Clients(), self.method, deployment=party)
        lock, send = os.open(self.folder, os.O_RDONLY), Channel.send

        def train(*_: Any) -> None:
            if fate == "in training":
                self.die(name)
            fcntl.flock(lock, fcntl.LOCK_SH)  # The last kill must not come between the ledger's entry and the note.

        def send_noted(channel: Channel, header: Any, *arrays: np.ndarray) -> None:
            if is_update := header.kind in _UPDATES and header.number >= 0:
                if self.kind is federated.Local:
                    self.note("sent noisy", name, [self.noise / 2, 1])
                else:
                    self.note("sent", name, [self.noise if self.kind else 0, 1])
                self.note_epsilon(name, federation)
                fcntl.flock(lock, fcntl.LOCK_UN)
            send(channel, header, *arrays)
            if is_update and fate == "after sending":
                self.die(name)

        _before(_Clients, "train", train)
        Channel.send = send_noted
        self.note_epsilon(name, federation)
        federation.run(1000)

    def run(self) -> None:
        def has_ended() -> bool:
            for name in PARTIES:
                if not site.processes[name].running():
                    assert (end := site.end(name)).returncode == -signal.SIGKILL, end
                    site.fork(name, lambda name=name: self.join(name, ""))
            return not site.processes["server"].running()

        lock = os.open(self.folder, os.O_RDONLY)
        try:
            with self.site as site:
                site.fork("server", self.serve)
                for name in PARTIES:
                    site.fork(name, lambda name=name: self.join(name, self.fates[name]))
                until(has_ended)
                assert (end := site.end("server")).returncode == -signal.SIGKILL, end
                fcntl.flock(lock, fcntl.LOCK_EX)
        finally:
            os.close(lock)


def history(seed: int, keys: Path, folder: Path) -> list[Any]:
    """Runs it, and returns its events in order."""
    draw, state, backups = random.Random(seed), folder / "state", []
    for start in range(3):
        _Start(draw, keys, folder, may_be_plain=start > 0).run()
        backups += [state.read_bytes()] if state.exists() else []
        if (fate := draw.random()) < 0.15:
            state.unlink(missing_ok=True)
        elif fate < 0.4 and backups:
            state.write_bytes(backups[0])
    return [json.loads(line) for line in (folder / "events").read_text().splitlines()]


def excesses(events: list[Any], accountant: Accountant) -> list[float]:
    """How far each finite epsilon is above the accountant's. Asserts that none falls or misses an update."""

    def price(until: int, *wanted: tuple[str, str]) -> float:
        steps = [tuple(value) for event, who, value in events[:until] if (event, who) in wanted]
        return 0 if not steps else accountant(steps) if min(steps)[0] else math.inf

    found, last = [], Counter()
    for now, (event, who, got) in enumerate(events):
        if event != "epsilon":
            continue
        if who == "server":  # It must charge a request, since it cannot know whether a lost answer has left.
            sent, want = (
                max(price(now, ("round", who), (kind, party)) for party in PARTIES) for kind in ("sent noisy", "asked")
            )
        else:
            sent = want = price(now, ("sent", who), ("sent noisy", who))
        assert got >= last[who], f"the epsilon of {who} falls from {last[who]} to {got}"
        assert got >= max(sent, want) * (1 - _ROUNDING), f"{who} has epsilon {got}, wanted {max(sent, want)}"
        assert want or not got, f"{who} has epsilon {got} before any round"
        last[who] = got
        found += [got / want - 1] if 0 < want < math.inf else []
    return found


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m faults.privacy", description=__doc__)
    parser.add_argument("--histories", type=int, default=200)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    arguments, accountant = parser.parse_args(), opacus()
    found, counts = [], Counter()
    with tempfile.TemporaryDirectory() as scratch:
        keys = identities(Path(scratch))
        for seed in range(arguments.first, arguments.first + arguments.histories):
            (folder := keys / str(seed)).mkdir()
            events = history(seed, keys, folder)
            found += (own := excesses(events, accountant))
            counts.update(event for event, _, _ in events)
            print(f"seed {seed}: at most {max(own, default=0):.3%} above Opacus", flush=True)
    print(
        f"{counts['kill']} kills within runs, {counts['sent'] + counts['sent noisy']} updates, {counts['epsilon']} "
        f"readings of epsilon: none fell, and they are {min(found):.3%} to {max(found):.3%} above Opacus"
    )
    sys.exit(int(max(found) > TOLERANCE))


if __name__ == "__main__":
    main()
