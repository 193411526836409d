"""Kernels without SIOCOUTQ, such as gVisor's, do not say what was acknowledged. A seccomp filter stands in for them."""

import ctypes
import errno
import platform
import struct
import termios
import time

import numpy as np
import pytest
from support.namespaces import Forks, Hosts, missing
from support.waiting import DEADLINE, Flags

import pycoll
from pycoll.cli.doctor.check_machine import send_queue
from pycoll.comm.lifetime import close_all

IOCTL = {"x86_64": 16, "aarch64": 29}.get(platform.machine())
pytestmark = pytest.mark.skipif(bool(missing()) or not IOCTL, reason=missing() or "unknown system call numbers")
SENT, TEST = 8, 9


def hide_send_queue():
    load, jump_if_equal, give = 0x20, 0x15, 0x06
    program = [
        (load, 0, 0, 0),
        (jump_if_equal, 0, 3, IOCTL),
        (load, 0, 0, 24),  # The second argument.
        (jump_if_equal, 0, 1, termios.TIOCOUTQ),
        (give, 0, 0, 0x50000 | errno.ENOPROTOOPT),
        (give, 0, 0, 0x7FFF0000),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *each) for each in program))
    set_seccomp, filter_mode = 22, 2
    assert (
        ctypes.CDLL(None).prctl(set_seccomp, filter_mode, struct.pack("HP", len(program), ctypes.addressof(code))) == 0
    )


def test_an_exiting_rank_sends_again_what_a_reset_has_lost():
    flags = Flags()

    def body(rank):
        hide_send_queue()
        assert [check.status for check in send_queue()] == ["warn"]
        comm, x = pycoll.init(DEADLINE), np.arange(3000)
        comm.sendrecv(np.ones(1), 1 - rank, np.empty(1), 1 - rank)
        flags.set(rank)
        flags.wait(TEST)
        if rank == 0:
            comm.send(x, 1)
            flags.set(SENT)
        else:
            assert (comm.recv(np.empty_like(x), 0) == x).all()
        close_all(None)

    with Hosts(2) as hosts, Forks(hosts, range(2), body) as ranks:
        flags.wait(0, 1)
        with hosts.cut_off([1]):
            flags.set(TEST)
            flags.wait(SENT)
            time.sleep(0.3)
            assert ranks.running() == 2, ranks.wait(0)
            hosts.reset(0)
        ends = ranks.wait(DEADLINE)
    assert all(end.returncode == 0 for end in ends), ends
