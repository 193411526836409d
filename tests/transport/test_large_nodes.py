"""More than 16 ranks in one node's memory: what they take grows as they do, and all that few ranks can do works."""

import functools
import os
import resource
import signal
import sys

import numpy as np
import pytest
from support.launch import run_group
from support.waiting import DEADLINE, NEVER, Flags, is_stopped, until

import pycoll
from pycoll import _core
from pycoll.comm.continuing import ContinuingCommunicator

MANY = 18


def forked(size: int, body, lost: frozenset[int] = frozenset()) -> None:
    run_group(size, body, 3 * DEADLINE, DEADLINE, transport="shm", killed=lost)


def test_the_segment_grows_as_the_ranks_do() -> None:
    each = {size: _core.ShmTransport.segment_bytes(size) / size for size in (64, 128, 384, 1024)}
    assert max(each.values()) <= 1.1 * each[64] <= 44 << 20, each


@pytest.mark.slow
def test_64_ranks_have_no_descriptor_for_each_peer() -> None:
    def body(comm: pycoll.Communicator) -> None:
        comm.send(np.full(1, float(comm.rank)), (comm.rank + 1) % 64)
        comm.recv(got := np.zeros(1), None, wait=False).wait()
        assert got[0] == (comm.rank - 1) % 64
        ranks = np.arange(64.0)
        assert (comm.alltoall(64 * ranks + comm.rank) == 64 * comm.rank + ranks).all()
        assert len(os.listdir("/proc/self/fd")) - inherited <= 20
        comm.barrier()

    inherited = len(os.listdir("/proc/self/fd"))
    forked(64, body)


@pytest.mark.slow
def test_collectives_are_right_and_sums_run_in_rank_order() -> None:
    values = np.random.default_rng(0).standard_normal((MANY, 70_003), np.float32)
    sums = functools.reduce(np.add, values)

    def body(comm: pycoll.Communicator) -> None:
        private, symmetric = np.empty(len(sums), np.float32), comm.empty(len(sums), np.float32)
        for x in (*(private[:count] for count in (1, 9, 1025, 3000, 5000)), private, symmetric):
            own, wanted = values[comm.rank, : len(x)], sums[: len(x)]
            x[:] = own
            assert (comm.allreduce(x) == wanted).all(), len(x)
            x[:] = own
            comm.reduce(x, root=3)
            assert (x == (wanted if comm.rank == 3 else own)).all(), len(x)
        with pytest.raises(pycoll.MismatchError, match=r"^rank 17 called"):
            comm.allreduce(private[: 2000 if comm.rank == 17 else 1])
        assert comm.allreduce(np.ones(1))[0] == MANY
        # Partial sums in 16 bits would lose the ones beside 2048, and those of an average be divided twice.
        assert (comm.allreduce(np.full(10_000, 1 if comm.rank else 2047, np.float16)) == 2064).all()
        assert (comm.allreduce(np.full(10_000, 2 * comm.rank, np.int32), "avg") == MANY - 1).all()
        for count in (1, 40, 3000):
            chunks = np.arange(MANY * count).reshape(MANY, count)
            own = chunks[comm.rank]
            assert (comm.allgather(own).ravel() == chunks.ravel()).all()
            assert (comm.broadcast(chunks + comm.rank, root=17) == chunks + 17).all()
            assert (comm.reduce_scatter(chunks.ravel()) == MANY * own).all()
            assert (comm.alltoall(chunks + comm.rank).reshape(MANY, count) == own + np.arange(MANY)[:, None]).all()
        long = np.arange(200_000) + comm.rank
        got = comm.sendrecv(long, (comm.rank + 1) % MANY, np.empty_like(long), (comm.rank - 1) % MANY)
        assert (got == np.arange(200_000) + (comm.rank - 1) % MANY).all()

    forked(MANY, body)


@pytest.mark.slow
@pytest.mark.parametrize(("end", "told"), [("kill", "was killed"), ("exec", "another program"), ("close", "left")])
def test_the_end_of_a_rank_is_seen_by_all(end: str, told: str) -> None:
    raised, met = Flags(), Flags()

    def body(comm: pycoll.Communicator) -> None:
        others = [rank for rank in range(MANY) if rank != 5]
        comm.barrier()
        met.set(comm.rank)
        if comm.rank == 5:
            met.wait(*others)
            if end == "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            if end == "exec":
                os.set_inheritable(reader, True)
                os.execv(sys.executable, [sys.executable, "-Sc", f"import os; os.read({reader}, 1)"])
            comm.close()
            raised.wait(*others)
            return
        with pytest.raises(pycoll.PeerFailed, match=f"rank 5 .*{told}"):
            comm.barrier(timeout=NEVER)
        raised.set(comm.rank)
        os.write(writer, b".")
        if end == "kill":
            comm = comm.shrink()
            assert comm.members == others and comm.allreduce(np.ones(1))[0] == MANY - 1
        else:
            raised.wait(*others)

    reader, writer = os.pipe()
    with open(reader, "rb"), open(writer, "wb"):
        forked(MANY, body, frozenset({5} if end == "kill" else ()))


def test_a_stopped_rank_is_left_out() -> None:
    met = Flags()

    def body(comm: pycoll.Communicator) -> None:
        stopped = comm.allgather_object(os.getpid())[5]
        met.set(comm.rank)
        met.wait(*range(MANY))
        if comm.rank == 5:
            os.kill(stopped, signal.SIGSTOP)  # until all others have ended
            return
        until(lambda: is_stopped(stopped))
        going = ContinuingCommunicator(comm)
        going.barrier()
        assert going.size == MANY - 1

    forked(MANY, body)


@pytest.mark.parametrize(("limit", "name"), [(resource.RLIMIT_AS, "ulimit -v"), (resource.RLIMIT_FSIZE, "ulimit -f")])
def test_a_segment_beyond_a_limit_names_it(limit: int, name: str) -> None:
    def body(_: pycoll.Communicator) -> None:
        resource.setrlimit(limit, (1 << 30, 1 << 30))
        with pytest.raises(pycoll.TransportError, match=f"raise the limit .*{name}"):
            _core.Segment.create(_core.ShmTransport.segment_bytes(384))

    forked(1, body)
