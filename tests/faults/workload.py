"""What ranks do while something happens to one of them: operations drawn by a seed, whose results are known."""

import random
from collections.abc import Callable
from functools import partial

import numpy as np

import pycoll
from pycoll.gossip import Gossip, Ring

Operation = Callable[[pycoll.Communicator, random.Random], None]
COUNTS = (1, 7, 1000, 60_000, 700_000)  # of elements: in one cache line, through one bounce buffer, in segments
# Of sums over up to 4 ranks. Beyond, both the sums and the number of their roundings grow with the ranks.
TOLERANCES = {pycoll.Cast("bf16"): 1, pycoll.Int8(): 4, pycoll.TopK(ratio=1.0, exact=True): 1}
CALLS = (
    *("allreduce", "reduce", "reduce_scatter", "allgather", "gather", "scatter", "alltoall", "broadcast"),
    *("barrier", "sendrecv"),
)


class WrongResult(AssertionError):
    """An operation returned, and its numbers are not what they must be."""


def numbers(rank: int, count: int) -> np.ndarray:
    """What a rank gives: small whole numbers, whose sums are exact in every type and order."""
    return np.tile((np.arange(31, dtype=np.float32) + 5 * rank) % 31, count // 31 + 1)[:count]


def total(comm: pycoll.Communicator, count: int) -> np.ndarray:
    return sum((numbers(rank, count) for rank in range(comm.size)), np.zeros(count, np.float32))


def want(what: str, got: np.ndarray, expected: np.ndarray, tolerance: float = 0) -> None:
    off = np.abs(got - expected) > tolerance
    if off.any():
        at = int(off.argmax())
        raise WrongResult(f"{what}: {off.sum()} of {off.size} are wrong, the first is {at}: {got[at]}, {expected[at]}")


def allreduce(comm: pycoll.Communicator, draw: random.Random) -> None:
    count, algo = draw.choice(COUNTS), draw.choice([None, "ring", "tree", "doubling", "halving"])
    x = numbers(comm.rank, count)
    want(f"allreduce by {algo}", comm.allreduce(x, algo=algo), total(comm, count))


def several(comm: pycoll.Communicator, draw: random.Random) -> None:
    """Under way at once; waited for in another order."""
    counts = [draw.choice(COUNTS) for _ in range(3)]
    arrays = [numbers(comm.rank, count) for count in counts]
    works = [comm.allreduce(x, wait=False) for x in arrays]
    for work, x in reversed(list(zip(works, arrays, strict=True))):
        work.wait()
        want("one of several allreduces", x, total(comm, x.size))


def compressed(comm: pycoll.Communicator, draw: random.Random) -> None:
    codec, count = draw.choice(list(TOLERANCES)), draw.choice(COUNTS)
    result = comm.allreduce(numbers(comm.rank, count), codec=codec)
    want(f"allreduce with {codec}", result, total(comm, count), TOLERANCES[codec] * max(1, comm.size / 4) ** 2)


def symmetric(comm: pycoll.Communicator, draw: random.Random) -> None:
    count = draw.choice(COUNTS)
    x = comm.empty(count)
    x[:] = numbers(comm.rank, count)
    want("allreduce in symmetric memory", comm.allreduce(x), total(comm, count))


def rooted(comm: pycoll.Communicator, draw: random.Random) -> None:
    root, count = draw.randrange(comm.size), draw.choice(COUNTS)
    want("broadcast", comm.broadcast(numbers(comm.rank, count), root), numbers(root, count))
    summed = comm.reduce(numbers(comm.rank, count), root=root)
    if comm.rank == root:
        want("reduce", summed, total(comm, count))


def chunks(comm: pycoll.Communicator, draw: random.Random) -> None:
    count = min(draw.choice(COUNTS), 4 * COUNTS[-1] // comm.size)  # Many ranks would compute for longer than a timeout.
    everything = np.concatenate([numbers(rank, count) for rank in range(comm.size)])
    want("allgather", comm.allgather(numbers(comm.rank, count)), everything)
    mine = slice(comm.rank * count, (comm.rank + 1) * count)
    want("reduce_scatter", comm.reduce_scatter(everything.copy()), everything[mine] * comm.size)
    want("alltoall", comm.alltoall(everything), np.tile(everything[mine], comm.size))


def messages(comm: pycoll.Communicator, draw: random.Random) -> None:
    """Round the ring, one by one and both ways at once, then from whoever comes first."""
    count, after, before = draw.choice(COUNTS), (comm.rank + 1) % comm.size, (comm.rank - 1) % comm.size
    got = np.empty(count, np.float32)
    want("sendrecv", comm.sendrecv(numbers(comm.rank, count), after, got, before), numbers(before, count))
    work = comm.recv(got, None, tag=3, wait=False)
    comm.send(numbers(comm.rank, count), after, tag=3)
    work.wait()
    want("recv from any rank", got, numbers(before, count))


def groups(comm: pycoll.Communicator, draw: random.Random) -> None:
    part = comm.split(comm.rank % 2) if draw.random() < 0.5 else comm.dup()
    assert part is not None
    with part:
        ranks = [part.world_rank(rank) for rank in range(part.size)]
        want("allreduce in a group", part.allreduce(np.ones(5)), np.full(5, len(ranks)))


def objects(comm: pycoll.Communicator, draw: random.Random) -> None:
    things = comm.allgather_object({"rank": comm.rank, "text": "x" * draw.choice(COUNTS)})
    want("allgather_object", np.array([thing["rank"] for thing in things]), np.arange(comm.size))


def gossip(comm: pycoll.Communicator, draw: random.Random) -> None:
    """Neighbours mix, which leaves the mean over all ranks as it was."""
    count = draw.choice(COUNTS[:-1])
    mixing = Gossip(Ring(), comm=comm)
    x = mixing.mix(numbers(comm.rank, count))
    mixing.close()
    want("the sum after gossip", comm.allreduce(x), total(comm, count), 0.01)


class Prepared:
    """One of CALLS. Its input and expected result are made beforehand, so that ranks spend their time inside it."""

    def __init__(self, comm: pycoll.Communicator, name: str, nbytes: int, root: int) -> None:
        rank, size, share = comm.rank, comm.size, max(nbytes // 4 // comm.size, 1)
        every = np.stack([numbers(source, share * size) for source in range(size)])
        x, summed, mine = every[rank], every.sum(axis=0), slice(rank * share, (rank + 1) * share)
        gathered, after, before = every[:, :share].ravel(), (rank + 1) % size, (rank - 1) % size
        is_root = rank == root
        self._call, self._expected = {
            "allreduce": (lambda out, **how: comm.allreduce(out, **how), summed),
            "reduce": (lambda out, **how: comm.reduce(out, root=root, **how), summed if is_root else None),
            "reduce_scatter": (partial(comm.reduce_scatter, x), summed[mine]),
            "allgather": (partial(comm.allgather, x[:share]), gathered),
            "gather": (partial(comm.gather, x[:share], root=root), gathered if is_root else None),
            "scatter": (partial(comm.scatter, x if is_root else None, root=root), every[root, mine]),
            "alltoall": (partial(comm.alltoall, x), every[:, mine].ravel()),
            "broadcast": (lambda out, **how: comm.broadcast(out, root, **how), every[root]),
            "barrier": (lambda _, **how: comm.barrier(**how), None),
            "sendrecv": (lambda out, **how: comm.sendrecv(x, after, out, before, **how), every[before]),
            # One message goes to the root.
            "send": (lambda out, **how: comm.recv(out, before, **how), every[before])
            if is_root
            else (lambda _, **how: comm.send(x, root, **how) if after == root else None, None),
        }[name]
        self._name, self._out = name, None
        self._first = None if self._expected is None else np.full_like(self._expected, -1)
        self._first = x if name in ("allreduce", "reduce", "broadcast") else self._first

    def start(self, *, wait: bool) -> object:
        """Returns what the call returns."""
        self._out = None if self._first is None else self._first.copy()
        return self._call(self._out, wait=wait)

    def check(self) -> None:
        if self._expected is not None:
            want(self._name, self._out, self._expected)

    def __call__(self, comm: pycoll.Communicator, draw: random.Random) -> None:
        if self._name in ("reduce_scatter", "allgather", "gather", "alltoall") and draw.random() < 0.5:
            self._out = self._call(None, wait=True)  # The call allocates its result.
        else:
            self.start(wait=True)
        self.check()


OPERATIONS: tuple[Operation, ...] = (
    *(allreduce, several, compressed, symmetric, rooted, chunks, messages, groups, objects, gossip),
)
