"""What a program can call. Its notes go to a file at once, so that they outlast a rank that is killed."""

import atexit
import os
import re
import signal
import sys
import threading
import time
import zlib
from contextlib import contextmanager
from datetime import timedelta
from itertools import count
from pathlib import Path
from types import ModuleType

import torch
import torch.distributed as dist

from .. import before_import
from ..runtime import LONG, poll, spawn
from .stores import CompleteStore, MinimalStore

SHORT = timedelta(milliseconds=5)  # Only waits that can never succeed have this timeout.
RAISES, PEAK = "raises a RuntimeError", "growth of the peak memory in MiB"
_FENCE = 1 << 20  # It is even, because Gloo chooses among its interfaces by the tag.


class Planned(Exception):
    """A program ends with it on purpose."""


def data(length: int, salt: int) -> torch.Tensor:
    """Sums of these are exact in any order."""
    return torch.arange(salt, salt + length, dtype=torch.float32)


def attempt(call):
    try:
        return call()
    except RuntimeError:
        return RAISES


@contextmanager
def variables(values: dict[str, str]):
    before = {name: os.environ.get(name) for name in values}
    os.environ.update(values)
    yield
    for name, value in before.items():
        os.environ.pop(name) if value is None else os.environ.update({name: value})


def handle(number: int, handler):
    """Installs the handler for one signal, and returns a function that waits until it has run."""
    ran = []
    before = signal.signal(number, lambda *_: ran.append(handler()))

    def handled() -> None:
        poll(lambda: ran)
        signal.signal(number, before)

    return handled


@contextmanager
def signal_at(place: int, number: int):
    """Raises the signal at that one of the places where Python looks for signals, or else after the block."""
    places, raised = count(), []

    def profile(frame, event, argument) -> None:
        if event in ("call", "c_return") and next(places) == place:
            raised.append(sys.setprofile(None))
            signal.raise_signal(number)

    sys.setprofile(profile)
    yield
    sys.setprofile(None)
    if not raised:
        signal.raise_signal(number)


def after_main_thread(function) -> None:
    threading.Thread(target=lambda: (threading.main_thread().join(), function())).start()


def data_parallel(group) -> torch.nn.Module:
    torch.manual_seed(group.rank())
    net = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4))
    return torch.nn.parallel.DistributedDataParallel(net, process_group=group)


def train(model: torch.nn.Module) -> torch.Tensor:
    """Returns the output, since the last bits of the gradients depend on the order of their sum."""
    output = model(data(8, model.process_group.rank()).view(2, 4))
    output.sum().backward()
    return output


def _describe(value):
    if isinstance(value, tuple):
        return tuple(map(_describe, value))
    if isinstance(value, torch.Tensor):
        flat = value.detach().numpy().ravel()
        return f"{flat[:3].tolist()} of {len(flat)} with CRC {zlib.crc32(flat):x}"
    return value


def _mebibytes(field: str) -> int:
    return int(re.search(rf"{field}:\s*(\d+)", Path("/proc/self/status").read_text())[1]) >> 10


_NAMES = {"torch": torch, "dist": dist, "os": os, "sys": sys, "signal": signal, "atexit": atexit, "sleep": time.sleep}
_NAMES |= {"LONG": LONG, "SHORT": SHORT, "before_import": before_import}
_NAMES |= {f.__name__: f for f in (Planned, data, attempt, variables, handle, signal_at, after_main_thread, spawn)}
_NAMES |= {f.__name__: f for f in (data_parallel, train)}


class Rank:
    """`pipes` has the descriptors that read from and write to each peer, beside the backend."""

    def __init__(self, backend: str, rank: int, pipes: dict[int, tuple[int, int]], folder: Path) -> None:
        self.backend, self.rank, self.size, self.pipes = backend, rank, len(pipes) + 1, pipes
        self.folder = folder
        self._notes = os.open(folder / f"notes{rank}", os.O_WRONLY | os.O_APPEND)
        self._files = count()
        self._stores: list = []  # C++ does not keep the Python half of a store alive.

    def execute(self, source: str) -> None:
        module = sys.modules["program"] = ModuleType("program")  # An interpreter that ends frees a module's names.
        own = self.note, self.tell, self.hear, self.meet, self.await_end, self.announce, self.await_arrival
        vars(module).update(_NAMES | {f.__name__: f for f in (*own, self.init)})
        vars(module).update(rank=self.rank)
        Path("/proc/self/clear_refs").write_text("5")  # This resets the peak.
        before = _mebibytes("VmRSS")
        exec(compile(source, f"<rank {self.rank}>", "exec"), vars(module))
        self.note(PEAK, _mebibytes("VmHWM") - before)

    def note(self, label: str, value) -> None:
        os.write(self._notes, f"{(label, _describe(value))!r}\n".encode())

    def init(self, kind: str) -> dist.Store:
        """Each default group gets a new store, because Gloo would read the addresses of the last one."""
        store = dist.FileStore(str(self.folder / f"store{next(self._files)}"))
        if kind in ("minimal", "complete"):
            self._stores.append(store := (MinimalStore if kind == "minimal" else CompleteStore)(store))
        backend = "pycoll" if self.backend == "pycoll" else "gloo"
        dist.init_process_group(backend, store=store, rank=self.rank, world_size=self.size, timeout=LONG)
        if hasattr(dist.group.WORLD, "communicator") == (self.backend == "gloo"):
            raise RuntimeError(f"wanted a group of {self.backend}, got {dist.group.WORLD}")
        self.meet()  # A Gloo rank that is still connecting fails if a peer already drops the group.
        return store

    def tell(self, peer: int) -> None:
        os.write(self.pipes[peer][1], os.getpid().to_bytes(4, "little"))

    def hear(self, peer: int) -> int:
        """Waits for the peer's tell(), and returns its process ID."""
        if not (word := os.read(self.pipes[peer][0], 4)):
            raise EOFError(f"rank {peer} has ended")
        return int.from_bytes(word, "little")

    def meet(self, ranks: list[int] | None = None) -> None:
        peers = [peer for peer in self.pipes if ranks is None or peer in ranks]
        for step in self.tell, self.hear:
            for peer in peers:
                step(peer)

    def await_end(self, peer: int) -> None:
        while os.read(self.pipes[peer][0], 4):
            pass

    def announce(self, send: dist.Work, server: int, tag: int, *, fence: bool) -> None:
        """Lets the server's await_arrival() return once this send has reached it.

        Only a later message shows that Gloo's thread has seen it. pycoll's has left when its wait ends, and so can
        stay unread in the transport.
        """
        if fence or self.backend == "gloo":
            dist.send(torch.ones(1), server, tag=tag + _FENCE)
        else:
            send.wait()
            self.tell(server)

    def await_arrival(self, client: int, tag: int, *, fence: bool) -> None:
        if fence or self.backend == "gloo":
            dist.recv(torch.ones(1), client, tag=tag + _FENCE)
        else:
            self.hear(client)
