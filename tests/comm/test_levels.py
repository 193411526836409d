"""Several ranks on each host, over TCP and MPI. tests/cpp/test_links.cc counts the traffic."""

import functools
import os
import time
from pathlib import Path

import ml_dtypes
import numpy as np
import pytest
from support.codec_table import CODECS, normal, same_bits
from support.launch import run_group
from support.starts import Start, over_ranks
from support.sum_order import regrouped
from support.waiting import Flags, until

import pycoll
from pycoll.codec import decode, encode
from pycoll.runtime.bootstrap.segment import SharedSegment

NODES = "01012"


@over_ranks(
    Start("mpi", 4, "collectives", "late_peers", RANKS_PER_NODE="2"),
    Start("shm", 5, "collectives", "late_peers", RANKS_PER_NODE="3", PYCOLL_TRANSPORT="tcp").extended(),
    Start("mpi", 3, "message_flow", RANKS_PER_NODE="2").slow(),
    Start("shm", 3, "message_flow", RANKS_PER_NODE="2", PYCOLL_TRANSPORT="tcp").slow(),
)
def test_two_hosts(start, case):
    start.check(case)


@pytest.fixture
def on_hosts(tmp_path):
    def run(body, nodes=NODES):
        def rank(comm):
            placed = regrouped(comm, tmp_path, nodes=nodes)
            body(placed, comm)
            comm.barrier()

        run_group(len(nodes), rank)

    return run


@pytest.mark.parametrize("rounds_once", [False, True])
def test_the_error_of_16_bit_sums(on_hosts, rounds_once, monkeypatch):
    """Gloo rounds after each rank's addition."""
    monkeypatch.setenv("PYCOLL_ROUND_ONCE", str(int(rounds_once)))

    def body(comm, _):
        for dtype in (np.float16, ml_dtypes.bfloat16):
            for count in (200, 3000, 100_000):
                # Sums of these integers are exact in float32, in any order.
                parts = np.random.default_rng(count).integers(-2000, 2000, (comm.size, count)).astype(dtype)
                exact, got = parts.astype(np.float32).sum(0), comm.allreduce(parts[comm.rank].copy())
                assert (got == exact.astype(dtype)).all() == (rounds_once or count == 200)
                assert abs(got - exact).mean() <= abs(functools.reduce(np.add, parts) - exact).mean()

    on_hosts(body)


def test_an_average_of_float16_does_not_overflow(on_hosts):
    def body(comm, _):
        for count in (1, 3000, 9000, 100_000):
            assert (comm.allreduce(np.full(count, 61440, np.float16), "avg") == 61440).all()

    on_hosts(body)


@pytest.mark.parametrize("largest", [1, 61440, -61440])
def test_an_average_of_float16_keeps_small_values_beside_large_ones(on_hosts, largest):
    def body(comm, _):
        every = np.random.default_rng(0).normal(0, 5e-6, (comm.size, 20_005)).astype(np.float16)
        every[:, 0], every[:, -1] = 6e-8, [largest, 0, largest, 0, 0]
        x, wanted = every[comm.rank], every.mean(0, np.float64).astype(np.float16)
        assert np.array_equal(comm.allreduce(x.copy(), "avg"), wanted)
        assert np.array_equal(comm.reduce_scatter(x, op="avg"), np.split(wanted, comm.size)[comm.rank])
        comm.reduce(y := x.copy(), op="avg", root=3)
        assert np.array_equal(y, wanted if comm.rank == 3 else x)

    on_hosts(body)


@pytest.mark.parametrize("nodes", ["010101", "001122012"])
def test_an_alltoall_on_rails(on_hosts, nodes):
    def body(comm, _):
        for chunk in 2001, 8192:
            every = np.arange(comm.size**2 * chunk, dtype=np.int32).reshape(comm.size, comm.size, chunk)
            assert np.array_equal(comm.alltoall(every[comm.rank].ravel()), every[:, comm.rank].ravel())

    on_hosts(body, nodes)


def test_idle_groups_give_their_buffers_back_unless_they_take_turns(on_hosts):
    def body(comm, _):
        groups, held = [comm.dup() for _ in range(12)], []
        for group in groups * 3:
            assert (group.allreduce(np.full(1 << 20, len(held), np.float32)) == 4 * len(held)).all()
            comm.barrier()
            held.append(int(Path("/proc/self/status").read_text().split("RssShmem:")[1].split()[0]))
            comm.barrier()
        each = held[2] - held[1]
        assert held[11] - held[3] < 3 * each and held[-1] - held[3] > 7 * each, held

    on_hosts(body, "0011")


def test_a_short_call_with_a_codec_loses_no_ranks_residual(on_hosts):
    def body(comm, _):
        x, old = np.random.default_rng(comm.rank).standard_normal((2, 500), np.float32)
        feedback = pycoll.Feedback(x)
        feedback.residual[:] = old
        wanted = comm.allreduce(x + old)
        comm.allreduce(x, codec="topk:0.1", feedback=feedback)
        assert feedback.residual.any() == (comm.node_rank == 0)
        np.testing.assert_allclose(x + comm.allreduce(feedback.residual.copy()), wanted, atol=1e-5)

    on_hosts(body)


@pytest.mark.parametrize("nodes", [NODES, "0101"])
def test_an_allgather_with_a_codec_encodes_each_chunk_once(on_hosts, nodes):
    def body(comm, _):
        for name in ("fp16", "int8", "int4", "sign", "topk-k", "tiles"):
            for counts in ([1] * comm.size, [70_001] * comm.size, [777 * rank for rank in range(comm.size)]):
                chunks, codec = [normal(count, rank) for rank, count in enumerate(counts)], CODECS[name]
                wanted = [decode(encode(chunk, codec)) if chunk.size else chunk for chunk in chunks]
                feedback = pycoll.Feedback(counts[comm.rank])
                got = comm.allgather(chunks[comm.rank], counts=counts, codec=codec, feedback=feedback)
                assert same_bits(got, np.concatenate(wanted)), (name, counts)
                np.testing.assert_allclose(wanted[comm.rank] + feedback.residual, chunks[comm.rank], atol=1e-6)

    on_hosts(body, nodes)


@pytest.mark.parametrize("count", [3, 100_000])
def test_all_ranks_name_a_late_rank_behind_another_leader(on_hosts, count):
    def body(comm, _):
        comm.barrier()
        if comm.rank != 3:
            with pytest.raises(pycoll.Timeout, match="waiting for rank 3;"):
                comm.allreduce(np.ones(count), timeout=0.5 if comm.rank == 2 else 60)

    on_hosts(body)


def test_other_hosts_name_a_rank_that_is_lost_while_its_host_makes_a_group(tmp_path):
    """Only its leader notices, and drops the new group, which the other hosts are using already."""
    raised, real_open = Flags(), SharedSegment.open

    def leave_shared_memory(self, leave):
        leave(real_open(self))
        raised.wait(0, 1, 3, 4)
        os._exit(0)

    def body(outside):
        comm = regrouped(outside, tmp_path, nodes=NODES)
        if comm.rank == 2:
            SharedSegment.open = leave_shared_memory
        with pytest.raises(pycoll.PeerFailed) as failure:
            comm.dup().barrier()
        raised.set(comm.rank)
        assert failure.value.rank == 2

    run_group(len(NODES), body)


def test_events_blame_a_late_rank_and_not_its_leader(on_hosts):
    def is_waiting(comm):
        event = comm.events()[-1]
        return not event["ended"] and (comm.rank not in (0, 4) or event["awaited"] == 1)  # These two are leaders.

    def longest_barrier(comm, outside, lateness):
        begin = time.monotonic()
        if comm.rank != 3:
            work = comm.barrier(wait=False)
            until(lambda: is_waiting(comm))
        outside.barrier()
        if comm.rank == 3:
            time.sleep(lateness)
            work = comm.barrier(wait=False)
        work.wait()
        return max(outside.allgather_object(time.monotonic() - begin))

    def body(comm, outside):
        comm.barrier()
        lateness = 0.2
        while longest_barrier(comm, outside, lateness) > 2 * lateness:  # Another wait may have been the longest.
            lateness *= 2
        assert comm.events()[-1]["late"] == (None if comm.rank == 3 else 3)

    on_hosts(body)


def test_messages_between_neighbours_open_no_connection(on_hosts):
    def sockets():
        with os.scandir("/proc/self/fd") as files:
            return {link for file in files if (link := os.path.realpath(file)).count("socket:")}

    def body(comm, outside):
        for peer, is_neighbour in ((comm.rank ^ 2, True), (comm.rank ^ 1, False)):
            outside.barrier()
            before, got = sockets(), np.empty(300_000)
            outside.barrier()
            comm.sendrecv(np.full_like(got, comm.rank), peer, got, peer)
            assert (got == peer).all() and (sockets() <= before) == is_neighbour, (peer, sockets() - before)

    on_hosts(body, "0101")
