"""Two ranks sum through a relay that flips, cuts, replays or reorders their bytes: python -m faults.tampering --help.

A case is one such fault, drawn by a seed. It ends with the right sum ("retried") or with an "error", and then the ranks
make a new group; any other sum is "wrong". Groups take turns to keep what a proxy may lose, and so can retry, or not.
"""

import argparse
import multiprocessing
import os
import random
import socket
import sys
import threading
from collections import Counter
from contextlib import suppress
from typing import Any

import numpy as np

import pycoll
from pycoll import _core
from pycoll.runtime.bootstrap import tcp_link
from pycoll.runtime.bootstrap.group import make_group
from pycoll.runtime.bootstrap.rendezvous import Rendezvous
from pycoll.runtime.environment.settings import Settings

KINDS = ("flip", "cut bytes", "cut the connection", "replay", "reorder")
_PREFIX = b"to the relay"  # With a prefix, a link keeps bytes that were acknowledged.
_STALL = 0.5  # seconds after which a sum that lacks bytes is an error


class Relay:
    """Passes connections on, a TLS record or a read at a time, and does the armed fault to one of the next."""

    def __init__(self, draw: random.Random) -> None:
        self.kind, self._after, self._draw = "", 0, draw
        self._lock, self._earlier = threading.Lock(), [b"\x17\x03\x03\x00\x01x"]

    def arm(self, kind: str) -> None:
        self.kind, self._after = kind, self._draw.randrange(12)

    def before(self, port: int, prefix: bytes) -> socket.socket:
        """A socket that listens in front of a port of loopback, until it is shut down."""
        listening = socket.create_server(("127.0.0.1", 0))
        _start(self._accept, listening, port, prefix)
        return listening

    def _accept(self, listening: socket.socket, port: int, prefix: bytes) -> None:
        with listening, suppress(OSError):
            while True:
                _start(self._join, listening.accept()[0], port, prefix)

    def _join(self, caller: socket.socket, port: int, prefix: bytes) -> None:
        with caller, suppress(OSError), socket.create_connection(("127.0.0.1", port)) as callee:
            for each in (caller, callee):
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if prefix:
                caller.recv(len(prefix), socket.MSG_WAITALL)
            back = _start(self._pass, callee, caller)
            self._pass(caller, callee)
            back.join()

    def _pass(self, source: socket.socket, target: socket.socket) -> None:
        is_tls = None
        with suppress(OSError):
            while head := source.recv(5, socket.MSG_WAITALL):
                is_tls = head.startswith(b"\x16\x03") if is_tls is None else is_tls
                record = head + (_rest_of(source, head) if is_tls else source.recv(16384))
                if (passed := self._tampered(record, source)) is None:
                    target.sendall(record[: self._draw.randrange(len(record))])
                    break
                target.sendall(passed)
        for each in (source, target):
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)

    def _tampered(self, record: bytes, source: socket.socket) -> bytes | None:
        """None: the connection is to end."""
        with self._lock:
            self._earlier = [*self._earlier[-7:], record]
            self._after -= 1
            if not self.kind or self._after >= 0 or (self.kind == "reorder" and not _has_more(source)):
                return record
            kind, self.kind, at = self.kind, "", self._draw.randrange(len(record))
        if kind == "flip":
            return record[:at] + bytes([record[at] ^ 1 << self._draw.randrange(8)]) + record[at + 1 :]
        if kind == "cut bytes":
            return self._draw.choice([b"", record[:at] + record[self._draw.randrange(at, len(record)) + 1 :]])
        if kind == "replay":  # of any connection
            return self._draw.choice(self._earlier) + record
        if kind == "reorder":
            head = source.recv(5, socket.MSG_WAITALL)
            return head + _rest_of(source, head) + record
        return None


def _rest_of(source: socket.socket, head: bytes) -> bytes:
    return source.recv(int.from_bytes(head[3:], "big"), socket.MSG_WAITALL)


def _has_more(source: socket.socket) -> bool:
    with suppress(BlockingIOError):
        return bool(source.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT))
    return False


def _start(work: Any, *given: Any) -> threading.Thread:
    (thread := threading.Thread(target=work, args=given, daemon=True)).start()
    return thread


class Pair(Rendezvous):
    """Two ranks with a pipe between them, which no fault touches."""

    def __init__(self, rank: int, pipe: Any) -> None:
        self.rank, self.size, self._pipe = rank, 2, pipe

    def allgather(self, mine: Any) -> list[Any]:
        self._pipe.send(mine)
        if not self._pipe.poll(60):
            raise TimeoutError("the other rank has not come")
        other = self._pipe.recv()
        return [other, mine] if self.rank else [mine, other]


class _Rank:
    """Rank 0 has the relay."""

    def __init__(self, pair: Pair, seed: int) -> None:
        self._pair, self._relay, self._draw = pair, Relay(random.Random(seed)), random.Random(seed)
        self._fronts: list[socket.socket] = []
        self._prefix = b""
        self._comm: Any = None
        connect = _core.TcpLink.connect
        _core.TcpLink.connect = lambda link, places, *rest: connect(link, self._detoured(places), *rest)

    def _detoured(self, places: list[Any]) -> list[Any]:
        for front in self._fronts:
            front.shutdown(socket.SHUT_RDWR)
        self._prefix = b"" if self._prefix else _PREFIX
        self._fronts = [] if self._pair.rank else [self._relay.before(place[2], self._prefix) for place in places]
        ports = self._pair.allgather([front.getsockname()[1] for front in self._fronts])[0]
        return [
            (*place[:2], port, [], [], self._prefix.decode(), []) for place, port in zip(places, ports, strict=True)
        ]

    def case(self, kind: str) -> str:
        if self._comm is None:
            tcp_link.forget_links()
            self._comm = pycoll.Communicator(make_group(self._pair, Settings.from_environment(30, "tcp")))
            self._comm.timeout, self._comm._roster.tcp_link.lingers = _STALL, False
            self._pair.allgather(None)  # The fault must not strike a rank that is still making the group.
        self._relay.arm(kind)
        ends, is_armed = {"retried"}, True
        while is_armed and ends == {"retried"}:
            ends = set(self._pair.allgather(self._sum()))
            is_armed = self._pair.allgather(bool(self._relay.kind))[0]
        self._relay.kind = ""
        if ends != {"retried"} or self._draw.random() < 0.1:
            self._comm.close()
            self._comm = None
        if is_armed and "wrong" not in ends:  # The error is a late one of the case before.
            return self.case(kind)
        return "wrong" if "wrong" in ends else "error" if "error" in ends else "retried"

    def _sum(self) -> str:
        count = self._draw.choice([2, 1000, 30_000])
        both = np.random.default_rng(self._draw.getrandbits(32)).integers(1 << 30, size=(2, count), dtype=np.int32)
        try:
            found = self._comm.allreduce(both[self._pair.rank].copy())
        except pycoll.Error:
            return "error"
        return "retried" if (found == both[0] + both[1]).all() else "wrong"


def _run_rank(rank: int, pipe: Any, kinds: list[str], seed: int, is_secure: bool, results: Any) -> None:
    os.environ |= {"PYCOLL_SECURE": str(int(is_secure)), "PYCOLL_SECRET": "of this pair", "PYCOLL_LOG": "error"}
    os.environ |= {"PYCOLL_FLIGHT_DIR": os.devnull, "PYCOLL_HEARTBEAT": "30"}
    own = _Rank(Pair(rank, pipe), seed)
    found = Counter((kind, own.case(kind)) for kind in kinds)
    if rank == 0:
        results.send(found)
    os._exit(0)


def outcomes(count: int, seed: int, pairs: int, kinds: Any = KINDS, *, is_secure: bool = True) -> Counter[Any]:
    """How often each (kind, outcome) came."""
    context, jobs = multiprocessing.get_context("fork"), []
    for pair in range(pairs):
        own = [kinds[case % len(kinds)] for case in range(pair * count // pairs, (pair + 1) * count // pairs)]
        found, results = context.Pipe(duplex=False)
        for rank, pipe in enumerate(context.Pipe()):
            given = rank, pipe, own, seed * pairs + pair, is_secure, results
            context.Process(target=_run_rank, args=given, daemon=True).start()
        results.close()
        jobs.append(found)
    total = sum((found.recv() for found in jobs), Counter())
    for rank in context.active_children():
        rank.join(60)
    return total


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    for name, default in (("count", 10_000), ("seed", 0), ("pairs", 16)):
        parser.add_argument(f"--{name}", type=int, default=default, help=f"({default})")
    args = parser.parse_args()
    found = outcomes(args.count, args.seed, args.pairs)
    for kind in KINDS:
        print(f"{kind:20}", *(f"{found[kind, end]:6} {end}" for end in ("retried", "error", "wrong")))
    return any(found[kind, "wrong"] for kind in KINDS)


if __name__ == "__main__":
    sys.exit(main())
