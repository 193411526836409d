"""Error reset with several ranks on each host, which send one payload together."""

import copy
import os
import signal
import socket
import struct
from contextlib import suppress
from pathlib import Path

import pytest

torch = pytest.importorskip("torch")
from support.growing_training import Program, outside  # noqa: E402
from support.launch import (  # noqa: E402
    run_group,
)
from support.sum_order import regrouped  # noqa: E402

import pycoll  # noqa: E402

RATE = 0.125


@pytest.fixture
def on_hosts(tmp_path, monkeypatch):
    monkeypatch.setenv("PYCOLL_LOSSLESS", "off")

    def run(nodes, body, lost=(), sites=None):
        def rank(world):
            body(regrouped(world, tmp_path, nodes=nodes, sites=sites))

        return run_group(len(nodes), rank, timeout=120, killed=lost)

    return run


def gradient(rank, step, shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(1000 * rank + step))


def make(comm, rows, **options):
    weights = torch.nn.Parameter(torch.zeros(rows, 512))
    inner = torch.optim.SGD([weights], RATE)
    return weights, pycoll.DistributedOptimizer(inner, None, comm, error_reset=True, **options)


def walk(rank, weights, optimizer, steps):
    for step in steps:
        weights.grad = gradient(rank, step, weights.shape)
        optimizer.step()


def received_over_tcp():
    """The bytes of this process's sockets. Neighbours use shared memory, so they come from other hosts."""
    total = 0
    for file in Path("/proc/self/fd").iterdir():
        with suppress(OSError), socket.fromfd(int(file.name), socket.AF_INET, socket.SOCK_STREAM) as each:
            total += struct.unpack_from("Q", each.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 136), 128)[0]
    return total


def check_one_payload_for_each_host(comm, count, take_eight_steps):
    """Of two hosts. Like a rank that has a host to itself, each sends 50 times fewer bytes than dense gradients."""
    comm.barrier()
    before = received_over_tcp()
    take_eight_steps()
    comm.barrier()
    total = sum(comm.allgather_object(received_over_tcp() - before))
    # One exchange is in flight at either end, so seven to nine of them are counted.
    assert 7 * 4 * count / 70 < total / 2 < 9 * 4 * count / 50


@pytest.mark.parametrize("nodes", ["01", "00001111", "0001", "010101"])
def test_the_link_carries_one_payload_for_each_host(on_hosts, nodes):
    def body(comm):
        weights, optimizer = make(comm, 2048)
        walk(comm.rank, weights, optimizer, range(2))
        check_one_payload_for_each_host(comm, weights.numel(), lambda: walk(comm.rank, weights, optimizer, range(8)))

    on_hosts(nodes, body)


@pytest.mark.parametrize(("nodes", "sites"), [("0011", None), ("01001", None), ("00112", "aaaab")])
@pytest.mark.parametrize(("codec", "rows"), [(None, 8), (None, 256), ("int4", 8), ("int4", 1024), ("topk:0.02", 256)])
@pytest.mark.extended
def test_nothing_is_lost_and_neighbours_have_equal_shares_of_the_error(on_hosts, nodes, sites, codec, rows):
    def body(comm):
        weights, optimizer = make(comm, rows, codec=codec)
        for step in range(6):
            walk(comm.rank, weights, optimizer, [step])
            assert all(torch.equal(weights, each) for each in comm.allgather_object(weights.detach()))
        weights.grad = None
        optimizer.step()  # It merges the third quarter of the rows, and adds nothing.
        residuals = torch.stack(comm.allgather_object(optimizer.residuals()[0]))
        total = sum(gradient(rank, step, weights.shape) for rank in range(comm.size) for step in range(6))
        torch.testing.assert_close(weights.detach() + residuals.mean(0), -RATE * total / comm.size)
        merged = residuals[:, rows // 2 : 3 * rows // 4]
        assert merged[comm.rank].any() and torch.equal(merged[comm.rank], merged[nodes.index(nodes[comm.rank])])
        optimizer.close()

    on_hosts(nodes, body, sites=sites)


def test_a_checkpoint_resumes_bit_for_bit(on_hosts):
    def body(comm):
        (weights, optimizer), (again, resumed) = make(comm, 64), make(comm, 64)
        walk(comm.rank, weights, optimizer, range(5))
        resumed.load_state_dict(copy.deepcopy(optimizer.state_dict()))
        again.data.copy_(weights)
        walk(comm.rank, weights, optimizer, range(5, 11))
        walk(comm.rank, again, resumed, range(5, 11))
        assert torch.equal(again, weights)
        comm.barrier()

    on_hosts("0010", body)


@pytest.mark.parametrize("moment", ["wait", "merge"])
@pytest.mark.parametrize("lost", [0, 4])
@pytest.mark.extended
def test_survivors_send_once_for_each_host(on_hosts, lost, moment):
    def body(comm):
        survivors = comm.split(None if comm.rank == lost else 0)
        weights, optimizer = make(comm, 2048, on_failure="continue")
        walk(comm.rank, weights, optimizer, range(3))
        if comm.rank == lost:
            setattr(optimizer._strategy.reset, moment, lambda: os.kill(os.getpid(), signal.SIGKILL))
        walk(comm.rank, weights, optimizer, range(3, 7))
        assert optimizer.members == [rank for rank in range(5) if rank != lost]
        check_one_payload_for_each_host(
            survivors, weights.numel(), lambda: walk(comm.rank, weights, optimizer, range(8))
        )
        assert all(torch.equal(weights, each) for each in survivors.allgather_object(weights.detach()))

    on_hosts("00011", body, lost=[lost])


def test_ranks_that_join_send_with_their_hosts(on_hosts):
    def body(everybody):
        part = everybody.split(0 if everybody.rank < 2 else None)
        addresses = [each for each in everybody.allgather_object(part.join_address if part else None) if each]
        program = Program(part or outside(addresses, "auto"), pycoll.DistributedOptimizer, 50_000, error_reset=True)
        program.train(4, more=2)

        def take_eight_steps():
            for _ in range(8):
                program.optimizer.step()

        count = sum(each.numel() for each in program.model.parameters())
        check_one_payload_for_each_host(everybody, count, take_eight_steps)
        assert len(set(everybody.allgather_object(program.state()))) == 1

    on_hosts("0101", body)
