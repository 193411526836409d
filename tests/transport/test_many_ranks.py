"""More ranks than tell each other directly: what one of them holds and sends, and how they go on after losses."""

import os
import resource
import signal
import socket
import stat
import struct
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest
from support.launch import run_group

import pycoll
from pycoll.runtime.membership.confirmation import confirm

SEGMENTS_SENT = struct.Struct("156xI")  # tcpi_data_segs_out of Linux's tcp_info


def descriptors():
    return [int(path.name) for path in Path("/proc/self/fd").iterdir()]


def packets_sent():
    total = 0
    for fd in descriptors():
        with suppress(OSError):  # It may have been closed since.
            if stat.S_ISSOCK(os.fstat(fd).st_mode):
                with socket.socket(fileno=os.dup(fd)) as own:
                    total += SEGMENTS_SENT.unpack(
                        own.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, SEGMENTS_SENT.size)
                    )[0]
    return total


@pytest.mark.slow
def test_a_rank_of_64_holds_and_sends_by_the_logarithm():
    """Each of 6 distances has two neighbours. A descriptor or a message for each of 63 peers would not fit.

    The exception is a quantizer, which sends straight to the owners of chunks so that it encodes only twice.
    """
    inherited = len(descriptors())

    def body(comm):
        def packets_of(count, **options):
            """The median of some calls, since connections come and go in the first ones."""
            found = []
            for _ in range(5):
                x, before = np.ones(count, np.float32), packets_sent()
                comm.allreduce(x, **options)
                found.append(packets_sent() - before)
                assert abs(x - 64).max() < 0.5
            return sorted(found)[2]

        assert 6 <= packets_of(2) <= 4 * 6
        assert 6 <= packets_of(1 << 13) <= 7 * 6
        assert (held := len(descriptors())) - inherited < 63
        comm.barrier()
        assert 16 <= packets_of(1 << 14, codec="int8") <= 7 * 6  # It has 16 chunks.
        assert len(descriptors()) - held <= 2 * 63  # A peer takes a control connection and one for data.
        comm.barrier()

    run_group(64, body, timeout=240, op_timeout=120, transport="tcp")


@pytest.mark.slow
def test_a_quantizer_on_64_ranks_needs_no_descriptor_for_each_peer():
    def body(comm):
        room = max(descriptors()) + 48
        resource.setrlimit(resource.RLIMIT_NOFILE, (room, room))
        for _ in range(2):
            x = np.ones(1 << 16, np.float32)
            comm.allreduce(x, codec="int8")
            assert abs(x - 64).max() < 0.5
        comm.barrier()

    run_group(64, body, timeout=240, op_timeout=120, transport="tcp")


@pytest.mark.slow
@pytest.mark.parametrize("transport", ["shm", "tcp"])
@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP])
def test_survivors_go_on_twice(transport, how):
    """First without the rank that would propose, then with so few that they tell each other directly."""
    losses = [{0}, {5, 6, 7}]

    def body(comm):
        comm._set_patience(0.5, 30, False)  # Else only the timeout tells of a stopped rank.
        members, own = set(comm.members), comm.rank
        for lost, fate in zip(losses, (how, signal.SIGKILL), strict=True):
            if own in lost:
                os.kill(os.getpid(), fate)
                os.kill(os.getpid(), signal.SIGKILL)
            members -= lost
            while True:
                try:
                    assert comm.allreduce(np.array([own]))[0] == sum(comm.members)
                    confirm(comm)
                    break
                except pycoll.PeerFailed:
                    comm = comm.shrink()
            assert set(comm.members) == members

    run_group(19, body, 240, 120, transport, heartbeat=0.5, killed={0, 5, 6, 7})
