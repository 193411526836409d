"""Draws one rank's part of a program: a few calls, which it repeats for a few steps on new data."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from random import Random
from typing import Any

import ml_dtypes
import numpy as np
from support.codec_table import CODECS as CHUNK_CODECS

import pycoll

GRADIENTS = ("float32", "float32", "float32", "float16", "bfloat16")
INTEGERS = ("bool", *(f"{sign}int{bits}" for sign in ("", "u") for bits in (8, 16, 32, 64)))
DTYPES = (*GRADIENTS, "float32", "float16", "bfloat16", "float64", "complex64", "complex128", *INTEGERS)
CODECS = CHUNK_CODECS | {
    "tiles-dense": pycoll.TileTopK(1.0, values="fp32"),
    "topk-half": pycoll.TopK(0.5),
    "shared-8": pycoll.SharedScale(8),
    "shared-16": pycoll.SharedScale(16, block=100),
    "powersgd": pycoll.PowerSGD(2),
}
CODEC_WEIGHTS = [0.5 if isinstance(codec, pycoll.TopK) else 1 for codec in CODECS.values()]  # Top-k has many variants.
METHODS = {"allreduce": 10, "reduce_scatter": 4, "allgather": 4, "reduce": 2, "broadcast": 2, "gather": 2}
METHODS |= {"scatter": 2, "alltoall": 2, "barrier": 0.5, "sendrecv": 1, "messages": 2}
STREAMS = ("default", "per-thread", "side", "other side")
LONG = 270_000  # These bytes exceed 256 KiB, above which devices take another path.
GUARD = 3  # These elements lie behind each array, and must not change.


@dataclass(frozen=True)
class Array:
    """A view of the call's allocation number `memory`, from element `start` on."""

    memory: int
    start: int
    shape: tuple[int, ...]
    form: str = "contiguous"  # The others are "strided" and "transposed".


@dataclass
class Call:
    """A method of a communicator, or "messages", which is a send and a recv."""

    group: str
    method: str
    dtype: str
    arguments: dict[str, Any] = field(default_factory=dict)
    memories: list[int] = field(default_factory=list)  # The elements of each allocation.
    symmetric: int = 0  # If not 0, comm.empty() gives each allocation, with this many elements.
    data: str = "normal"
    feedback: str = ""
    wait: str = ""  # The method of the Work that ends an asynchronous call.
    stream: str = "default"
    later_stream: str = "default"  # It is current at the wait, and reads the results.
    late: bool = False  # The stream pauses before it writes the inputs.
    other_device: bool = False  # Another device than that of the arrays is current.
    on_host: bool = False  # One end of a message stays in host memory.


@dataclass
class Program:
    name: str
    library: str
    calls: list[Call]
    steps: int
    starts: list[int]  # The order in which this rank makes the calls.
    waits: list[int]

    def __str__(self) -> str:
        head = f"{self.library}, {self.steps} steps, started in the order {self.starts}, awaited in {self.waits}"
        return "\n    ".join([head, *map(str, self.calls)])


def draw_program(name: str, rank: int, groups: Mapping[str, pycoll.Communicator], *, races: bool) -> Program:
    """`shared` draws what ranks must agree on, and `own` what they need not. races: the race detector is on."""
    shared, own = Random(name), Random(f"{name} {rank}")
    scale = shared.choices([0, LONG, 8 * LONG], [90, 9, 1])[0]  # The least bytes of a long array.
    # The mock takes a second for each MiB that a codec's kernels go through, and many with the race detector.
    may_encode = not scale or (scale == LONG and not races)
    count = 1 if scale else shared.choice([1, 1, 2, 3])
    library, are_alike = shared.choice(["torch", "cupy"]), shared.random() < 0.7
    calls = []
    for number in range(count):
        group = shared.choice(["world", "world", "part"])
        call = _CallDrawing(Random(f"{name} call {number}"), own, groups[group], scale).draw(group, may_encode)
        if isinstance(call.arguments.get("codec"), pycoll.PowerSGD):
            # Its wait() is a collective too, and each library has products of its own.
            call.wait = call.wait and "wait"
            return Program(name, library, [call], 2, [0], [0])
        calls.append(call)
    starts = list(range(count))
    if shared.random() < 0.3:
        # Asynchronous calls of different communicators need no common order.
        for call in calls:
            call.wait = call.wait or "wait"
        first = own.choice(list(groups))
        starts.sort(key=lambda number: calls[number].group != first)
    steps = shared.choice([2, 3] if any(call.feedback for call in calls) else [1, 1, 2])
    library = library if are_alike else own.choice(["torch", "cupy"])
    return Program(name, library, calls, steps, starts, own.sample(range(count), count))


class _CallDrawing:
    """All ranks of the group take the same numbers from `shared`, whatever their rank is."""

    def __init__(self, shared: Random, own: Random, comm: pycoll.Communicator, scale: int) -> None:
        self.shared, self.own, self.rank, self.size, self.scale = shared, own, comm.rank, comm.size, scale

    def draw(self, group: str, may_encode: bool) -> Call:
        shared, own = self.shared, self.own
        method = shared.choices(list(METHODS), list(METHODS.values()))[0]
        encodes = method in ("allreduce", "reduce_scatter", "allgather") and shared.random() < 0.6
        if self.scale:
            encodes = encodes and may_encode and shared.random() < 0.4
        call = self.call = Call(group, method, shared.choice(GRADIENTS if encodes else DTYPES))
        call.data = shared.choice(["normal", "normal", "ties", "special", "sparse", "wide"])
        call.wait = own.choice(["", "", "", "wait", "wait", "wait", "synchronize", "done"])
        call.stream = own.choice(STREAMS)
        call.later_stream = own.choice([call.stream, own.choice(STREAMS)])
        call.late, call.other_device = own.random() < 0.6, own.random() < 0.3
        if encodes:
            self._codec()
        if method in ("allreduce", "reduce", "reduce_scatter"):
            self._operator(encodes)
        if method in ("reduce", "broadcast", "gather", "scatter"):
            call.arguments["root"] = shared.randrange(self.size)
        if method not in ("barrier", "sendrecv", "messages") and shared.random() < (0.3 if encodes else 0.5):
            call.arguments["algo"] = shared.choice(pycoll.algorithms(method))
        getattr(self, f"_{method}")()
        if method in ("allreduce", "broadcast") and shared.random() < 0.15 and not self._has_list():
            call.symmetric = self.count * 2 + 8 + GUARD
        if shared.random() < 0.08 and "x" in call.arguments and not self._has_list():
            self._mistake()
        return call

    def _has_list(self) -> bool:
        return isinstance(self.call.arguments.get("x"), list)

    # ---- Options

    def _codec(self) -> None:
        shared, call = self.shared, self.call
        codec = call.arguments["codec"] = shared.choices(list(CODECS.values()), CODEC_WEIGHTS)[0]
        call.feedback = shared.choice(["", "", "like", "like", "like", "given", "bf16", "host", "of another stream"])
        if isinstance(codec, pycoll.PowerSGD):
            call.dtype, call.data, call.feedback = "float32", "normal", call.feedback and "like"
            return
        if shared.random() < 0.5:
            call.arguments["step"] = shared.randrange(1000)
        if shared.random() < 0.3:
            call.arguments["intra_node"] = True

    def _operator(self, encodes: bool) -> None:
        suitable = ["sum", "avg", "premul_sum"] if encodes else ["sum", "sum", "avg", "min", "max", "prod"]
        if not encodes:
            suitable += ["and", "or", "xor"] if self.call.dtype in INTEGERS else ["premul_sum"]
        op = self.call.arguments["op"] = self.shared.choice(suitable)
        if op == "premul_sum":
            self.call.arguments["factor"] = self.shared.choice([0.5, -3.0, 0.1])

    def _mistake(self) -> None:
        """Spoils the call on one rank or on all. Only all can spoil a message, since its peer would not be told."""
        call, kind = self.call, self.shared.choice(["strided", "transposed", "shorter", "dtype", "op"])
        culprit = self.shared.choice([None, self.shared.randrange(self.size)])
        x = call.arguments["x"]
        if call.method in ("sendrecv", "messages"):
            for name in ("x", "out"):
                call.arguments[name] = self._array((5,), "strided")
        elif culprit not in (None, self.rank) or x is None or call.symmetric:
            return
        elif kind in ("strided", "transposed"):
            call.arguments["x"] = self._array(x.shape, kind)
        elif kind == "shorter":
            call.arguments["x"] = replace(x, shape=(max(math.prod(x.shape) - 1, 0),))
        elif kind == "dtype":
            call.dtype = "int32"
        elif "op" in call.arguments:
            call.arguments["op"] = "xor"

    # ---- Arrays

    def _count(self, parts: int = 1) -> int:
        """The elements of one of so many parts, often at the edge of a vector, block or tile."""
        shared = self.shared
        if self.scale:
            return shared.randrange(self.scale, self.scale * 5 // 4) // dtype_of(self.call.dtype).itemsize // parts
        any_count = shared.randrange(9000 // parts)
        edge = shared.choice([4, 32, 32, 128, 256, 256, 1024, 4096 // parts]) + shared.choice([-1, 0, 0, 1])
        return shared.choice([0, 1, shared.randrange(2, 10), edge, edge, shared.randrange(500), any_count])

    def _counts(self) -> tuple[list[int], bool]:
        """The elements of each rank's chunk, and whether the call names them."""
        if self.shared.random() < 0.4:
            return [self._count(self.size) for _ in range(self.size)], True
        return [self._count(self.size)] * self.size, False

    def _shaped(self, count: int) -> Array:
        shapes = [(count,), (count,), (1, count), *((n, count // n) for n in (2, 3, 8) if count % n == 0)]
        return self._array(
            self.shared.choices([*shapes, *[()] * 3 * (count == 1)])[0]
        )  # choice() takes uneven numbers.

    def _array(self, shape: tuple[int, ...], form: str = "contiguous") -> Array:
        start = self.own.choice([0, 0, 0, 1, 2, 3, 8])  # Most of these are not aligned for vectors.
        self.call.memories.append(start + math.prod(shape) * (2 if form == "strided" else 1) + GUARD)
        return Array(len(self.call.memories) - 1, start, shape, form)

    def _maybe_out(self, count: int) -> None:
        if self.own.random() < 0.5:
            self.call.arguments["out"] = self._array((count,))

    def _chunk_of(self, whole: Array, counts: list[int]) -> Array:
        return Array(whole.memory, whole.start + sum(counts[: self.rank]), (counts[self.rank],))

    def _one_or_list(self) -> bool:
        """Draws x, and tells whether it is a single array."""
        if isinstance(self.call.arguments.get("codec"), pycoll.PowerSGD):
            shapes = [(self.shared.randrange(1, 40), self.shared.randrange(1, 40)), (17,), (6, 5, 4)]
            self.call.arguments["x"] = [self._array(shape) for shape in shapes[: self.shared.randint(1, 3)]]
        elif self.shared.random() < 0.2:
            parts = self.shared.randint(1, 4)
            self.call.arguments["x"] = [self._shaped(self._count(parts)) for _ in range(parts)]
        else:
            self.count = self._count()
            self.call.arguments["x"] = self._shaped(self.count)
        return not self._has_list()

    # ---- Methods

    def _allreduce(self) -> None:
        if self._one_or_list() and self.shared.random() < 0.3:
            self.call.arguments["out"] = self._shaped(self.count)

    def _reduce(self) -> None:
        count = self._count()
        self.call.arguments["x"] = self._shaped(count)
        self._maybe_out(count)

    def _broadcast(self) -> None:
        self._one_or_list()

    def _gather(self) -> None:
        arguments, (counts, are_named) = self.call.arguments, self._counts()
        arguments |= {"counts": counts} if are_named else {}
        if self.shared.random() < 0.2:
            arguments["out"] = self._array((sum(counts),))
            arguments["x"] = self._chunk_of(arguments["out"], counts)
        else:
            arguments["x"] = self._shaped(counts[self.rank])
            self._maybe_out(sum(counts))

    _allgather = _gather

    def _reduce_scatter(self) -> None:
        arguments, (counts, are_named) = self.call.arguments, self._counts()
        arguments |= {"counts": counts} if are_named else {}
        arguments["x"] = self._shaped(sum(counts))
        if self.shared.random() < 0.2:
            arguments["out"] = self._chunk_of(arguments["x"], counts)
        else:
            self._maybe_out(counts[self.rank])

    def _scatter(self) -> None:
        arguments = self.call.arguments
        self._reduce_scatter()
        if self.rank != arguments["root"]:
            count = math.prod(arguments["x"].shape) // self.size
            arguments["out"] = self._array((arguments["counts"][self.rank] if "counts" in arguments else count,))
            arguments["x"] = None

    def _alltoall(self) -> None:
        arguments, ranks = self.call.arguments, range(self.size)
        sent = received = [self._count(self.size)] * self.size
        if self.shared.random() < 0.4:
            table = [[self._count(self.size) for _ in ranks] for _ in ranks]
            sent, received = table[self.rank], [row[self.rank] for row in table]
            arguments |= {"send_counts": sent, "recv_counts": received}
        arguments["x"] = self._shaped(sum(sent))
        self._maybe_out(sum(received))

    def _barrier(self) -> None:
        pass

    def _sendrecv(self) -> None:
        counts, distance = [self._count() for _ in range(self.size)], self.shared.randrange(1, max(self.size, 2))
        to, source = (self.rank + distance) % self.size, (self.rank - distance) % self.size
        x, out = self._shaped(counts[self.rank]), self._shaped(counts[source])
        self.call.arguments |= {"x": x, "to": to, "out": out, "source": source}

    def _messages(self) -> None:
        self._sendrecv()
        self.call.arguments["tag"] = self.shared.randrange(3)
        self.call.on_host = self.own.random() < 0.2


def dtype_of(name: str) -> np.dtype[Any]:
    return np.dtype(ml_dtypes.bfloat16 if name == "bfloat16" else name)


def draw_bytes(seed: str, count: int, name: str, data: str) -> np.ndarray:
    """The bytes of `count` elements of the type `name`."""
    random, dtype = np.random.default_rng(Random(seed).getrandbits(64)), dtype_of(name)
    if name in INTEGERS:
        if name == "bool" or data == "ties":
            return random.integers(0, 2 if name == "bool" else 4, count).astype(dtype).view(np.uint8)
        return random.integers(0, 256, count * dtype.itemsize, np.uint8)
    if dtype.kind == "c":
        return draw_bytes(seed, 2 * count, f"float{4 * dtype.itemsize}", data)
    x = random.standard_normal(count)
    if data == "ties":
        x = np.round(x)  # Some of these are -0.
    elif data == "sparse":
        x *= random.random(count) < 0.02
    elif data == "wide":
        x *= 10.0 ** random.integers(*((-8, 5) if name == "float16" else (-42, 38)), count)
    elif data == "special" and count:
        limits = ml_dtypes.finfo(dtype)
        special = [np.nan, np.inf, -np.inf, -0.0, 0.0, float(limits.max), float(limits.smallest_subnormal)]
        x[random.integers(0, count, 6)] = random.choice(special, 6)
    with np.errstate(over="ignore"):
        return x.astype(dtype).view(np.uint8)
