"""Two ranks over MPI, of which one sends before the other receives; see test_mpi_pieces.py."""

import os
import resource
import time
import weakref

import numpy as np
from support.cases import NEXT, RANK, Cases, comm

CASES = Cases()
case = CASES.add


def on_each_network():
    link = comm._roster.link
    for link.network in range(4):  # Each MpiNetwork.
        with comm.dup() as twin:
            yield twin


def peak_mib():
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10


@case
def a_slow_receiver_does_not_fill_its_memory():
    """Its waits in MPI would take in all that the sender offers."""
    from mpi4py import MPI

    for twin, (count, length) in zip(
        on_each_network(), ((60, 3 << 20), (4000, 50_000), (60, 3 << 20), (20, 9 << 20)), strict=True
    ):
        x = np.random.default_rng(0).integers(256, size=length, dtype=np.uint8)
        before = peak_mib()
        if RANK == 0:
            for _ in range(count):
                twin.send(x, 1)
        else:
            until = time.monotonic() + 0.3
            while time.monotonic() < until:
                MPI.COMM_WORLD.Iprobe()
            for _ in range(count):
                assert twin.recv(np.empty_like(x), 0)[-1] == x[-1]
        twin.barrier()
        assert peak_mib() - before < 48, (count, length, peak_mib() - before)


@case
def both_send_before_they_receive():
    """That works as far as MPI sends eagerly, also when so much has been sent that backpressure sets in."""
    lengths = (200, 3 << 20, 400_000) if "OMPI_COMM_WORLD_RANK" in os.environ else (200,)
    for twin in on_each_network():
        for step, length in enumerate(lengths * 4):
            twin.send(np.full(length, step + RANK, np.uint8), NEXT)
            twin.barrier()
            assert (twin.recv(np.empty(length, np.uint8), NEXT) == step + NEXT).all()


@case
def three_long_messages_before_any_receive():
    for twin in on_each_network() if "OMPI_COMM_WORLD_RANK" in os.environ else ():
        for step in range(3):
            twin.send(np.full(4 << 20, step + RANK, np.uint8), NEXT)
        for step in range(3):
            assert (twin.recv(np.empty(4 << 20, np.uint8), NEXT) == step + NEXT).all()


@case
def a_question_that_fills_the_window():
    for twin in on_each_network():
        lengths = ((512 << 10) - 8, 1 << 20) * 3
        sends = [twin.send(np.full(length, RANK, np.uint8), NEXT, wait=False) for length in lengths]
        assert all((twin.recv(np.empty(length, np.uint8), NEXT) == NEXT).all() for length in lengths)
        for send in sends:
            send.wait()


@case
def arrays_are_let_go_when_a_call_returns():
    for twin in on_each_network():
        for wait in (True, False):
            x = np.ones(2 << 20, np.float32)
            work = twin.allreduce(x, wait=wait)
            assert ((work if wait else work.result()) == 2).all()
            alive, x, work = weakref.ref(x), None, None
            until = time.monotonic() + 10 * (not wait)  # The engine's thread may have the last reference.
            while alive() is not None and time.monotonic() < until:
                time.sleep(0.001)
            assert alive() is None
