"""The order, memory and timeouts of messages, on three ranks; see test_message_flow.py."""

import os
import tempfile
import threading
import time
from pathlib import Path

import numpy as np
from message_programs import program
from numpy.testing import assert_array_equal
from support.cases import RANK, SIZE, Cases, comm, raises
from support.waiting import until

import pycoll

CASES = Cases()
case = CASES.add

MIB = 1 << 20
AHEAD = 160 if os.environ.get("PYCOLL_TEST_QUICK") == "1" else 1024  # MiB that a sender is ahead of its receiver


def number(value):
    return np.array([value])


def resident_mib():
    return int(Path("/proc/self/statm").read_text().split()[1]) * 4096 / MIB


@case
def any_source_goes_by_arrival():
    """Rank 1's are put aside by a receive of another tag, and rank 2's are unread."""
    for sender in (1, 2):  # A new connection would delay its first message.
        if RANK in (0, sender):
            comm.send(number(0), 0) if RANK else comm.recv(number(0), sender)
    order = [2, 1, 1, 2, 2, 1]
    for turn, sender in enumerate(order):
        if sender == RANK:
            comm.send(number(turn), 0)
            time.sleep(0.001)  # Timestamps have a resolution of 64 microseconds.
        comm.barrier()
    if RANK == 1:
        comm.send(number(0), 0, tag=1)
    if RANK == 0:
        comm.recv(number(0), 1, tag=1)
        works = [comm.recv(number(-1), None, wait=False) for _ in order]
        assert [(int(work.result()[0]), work.source) for work in works] == list(enumerate(order))


@case
def a_receiver_that_waits_for_a_later_message_stays_small():
    for mib in (1, AHEAD):
        x = np.full(mib * MIB, RANK, np.uint8)
        comm.barrier()
        if RANK == 1:
            sends = [comm.send(x, 0, wait=False) for _ in range(AHEAD // mib)]
            comm.send(number(7), 0, tag=1)
            comm.recv(number(0), 0)
            for work in sends:
                work.wait()
        if RANK == 0:
            before = resident_mib()
            assert comm.recv(number(0), 1, tag=1) == 7
            assert resident_mib() - before < 64
            comm.send(number(0), 1)
            for _ in range(AHEAD // mib):
                x[::4099] = 0
                assert (comm.recv(x, 1)[::4099] == 1).all()


@case
def a_posted_receive_keeps_back_pressure():
    """Rank 0 computes, and does not wait for that receive."""
    x = np.full(4 * MIB, RANK, np.uint8)
    with comm.dup() as own:
        if RANK:
            for _ in range(AHEAD // 4):
                own.send(x, 0)
            own.send(number(0), 0, tag=1)
            return
        before, last = resident_mib(), [own.recv(number(0), None, tag=1, wait=False) for _ in (1, 2)]
        time.sleep(0.5)
        assert resident_mib() - before < 64
        for sender in [1, 2] * (AHEAD // 4):
            own.recv(x, sender)
        for work in last:
            work.wait()


@case
def ranks_that_wait_for_each_other_buffer_the_messages():
    """Nothing else lets such a program end: the receiver waits in a receive, and then in a barrier."""
    for in_barrier in (False, True):
        if RANK == 1:
            for i, mib in enumerate((20, 20, 40, 1)):
                x = np.full(mib * MIB, i, np.uint8)
                comm.send(x, 0, wait=False).wait() if i % 2 else comm.send(x, 0)
            comm.send(number(7), 0, tag=1)
        last = comm.recv(number(0), 1, tag=1, wait=False) if RANK == 0 else None
        if in_barrier:
            comm.barrier()
        if last:
            assert last.result() == 7
            for i, mib in enumerate((20, 20, 40, 1)):
                assert (comm.recv(np.empty(mib * MIB, np.uint8), 1)[::4099] == i).all()


@case
def short_sends_never_wait_for_their_receives():
    """The sender's credit runs out several times, while the receiver is in the barrier."""
    long, short = np.ones(7 * MIB, np.uint8), np.ones(1000, np.uint8)
    for _ in range(12):
        if RANK < 2:
            comm.send(long, 0) if RANK else comm.recv(long, 1)
        if RANK == 1:
            comm.send(short, 0)
        comm.barrier()
        if RANK == 0:
            comm.recv(short, 1)


@case
def a_short_send_needs_no_receiver():
    """The receiver waits outside pycoll, until the sender has closed the group."""
    with tempfile.TemporaryDirectory() as own_folder:
        folder = Path(comm.broadcast_object(own_folder))
        for size in (1, 5000, 20_000, 65_536, 250_000):
            with comm.dup() as own:
                x = np.full(size, RANK, np.uint8)
                if RANK == 1:
                    own.send(x, 0)[:] = 9
                if RANK == 0:
                    until((folder / str(size)).exists)
                    assert (own.recv(x, 1) == 1).all()
            if RANK == 1:
                (folder / str(size)).touch()


@case
def drawn_programs_finish():
    for seed in range(2):
        program.run(comm, seed)


@case
def a_long_message_that_does_not_fit_is_dropped():
    if RANK == 1:
        comm.send(np.ones(40 * MIB, np.uint8), 0)
        comm.send(number(7), 0)
    if RANK == 0:
        raises(pycoll.MismatchError, "called send u8[41943040]", lambda: comm.recv(np.ones(5, np.uint8), 1))
        assert comm.recv(number(0), 1) == 7


@case
def drawn_sizes_and_tags_arrive_in_order():
    for seed in range(3):
        draw = np.random.default_rng(seed)
        plan = [(int(draw.choice([0, 9, 5000, 3 * MIB, 9 * MIB, 34 * MIB])), int(draw.integers(3))) for _ in range(14)]
        to, source = (RANK + 1) % SIZE, (RANK - 1) % SIZE
        sends = [comm.send(np.full(n, i, np.uint8), to, tag=tag, wait=False) for i, (n, tag) in enumerate(plan)]
        for wanted in np.random.default_rng([seed, RANK]).permutation(3):
            for i, (n, tag) in enumerate(plan):
                if tag == wanted:
                    x = comm.recv(np.full(n, 99, np.uint8), source if i % 2 else None, tag=tag, wait=False).result()
                    assert_array_equal(x[::4099], i)
        for work in sends:
            work.wait()
        comm.barrier()


@case
def the_timeout_starts_when_somebody_waits():
    own = comm.dup()
    own.timeout = 0.2
    x = np.ones(40 * MIB, np.uint8)
    if RANK == 0:
        works = [own.recv(number(0), 1, wait=False), own.send(x, 2, wait=False)]
    time.sleep(0.5)
    own.timeout = 60
    comm.barrier()
    if RANK == 0:
        for work in works:
            work.wait()
    else:
        own.send(number(1), 0) if RANK == 1 else own.recv(x, 0)
    own.close()


@case
def closing_delivers_what_has_a_receive_and_gives_up_the_rest():
    """Rank 2 holds up the sum until the others have been closing for a while. Their sends wait for that sum."""
    own, x, y = comm.dup(), np.ones(40 * MIB, np.uint8), np.zeros(40 * MIB, np.uint8)
    time.sleep(1.3 * (RANK == 2))
    works = [own.allreduce(x, wait=False)]
    if RANK < 2:
        works += [own.recv(y, 1 - RANK, wait=False), own.send(x, 1 - RANK, wait=False)]
        unwanted = own.send(x, 1 - RANK, tag=1, wait=False)
    own.close()
    for work in works:
        work.wait()
    if RANK < 2:
        assert (y[::4099] == SIZE).all()
        assert isinstance(unwanted.exception(), pycoll.Error) and not isinstance(unwanted.exception(), pycoll.Timeout)


@case
def a_listening_thread_keeps_back_pressure_while_another_receives():
    own, x = comm.dup(), np.ones(4 * MIB, np.uint8)
    if RANK == 1:
        for _ in range(AHEAD // 4):
            own.send(x, 0)
        own.send(number(0), 0, tag=1)
    if RANK == 0:
        before = resident_mib()
        listener = threading.Thread(target=own.recv, args=(number(0), 1), kwargs={"tag": 1})
        listener.start()
        for _ in range(AHEAD // 4):
            time.sleep(0.01)
            assert resident_mib() - before < 64
            own.recv(x, 1)
        listener.join()
    own.close()
