"""What comes between a rank and its operations: signals, forks, the end of its communicator, limits of the system."""

import contextlib
import os
import random
import signal
import sys
import threading
from pathlib import Path

import numpy as np
import pytest
from faults.kinds import duplicate, no_threads, without_descriptors, without_threads
from support.launch import available, run_forked, run_group, run_ranks
from support.starts import Start, over_ranks
from support.waiting import NEVER, Flags, is_stopped, until

import pycoll
from pycoll.base.threads import start_thread
from pycoll.comm.internal import has_pending
from pycoll.runtime.bootstrap.segment import SharedSegment
from pycoll.runtime.environment import settings, tuning

FORKS = Path(__file__).parents[1] / "workers" / "forks.py"
CALLS = {
    "recv": lambda comm: comm.recv(np.ones(3), 1),
    "send": lambda comm: comm.send(np.ones(5_000_000), 1),
    "barrier": lambda comm: comm.barrier(),
    "allreduce": lambda comm: comm.allreduce(np.ones(3)),
    "wait": lambda comm: comm.allreduce(np.ones(3), wait=False).wait(),
}


def interrupt(comm):
    """Once the rank is in its operation."""
    until(lambda: any(event["blocked"] for event in comm.events()))
    os.kill(os.getpid(), signal.SIGINT)


@pytest.mark.parametrize("call", CALLS)
def test_ctrl_c_ends_a_wait(call):
    heard = Flags()

    def body(comm):
        if comm.rank == 1:
            heard.wait(0)
            try:
                comm.barrier()
            except pycoll.PeerFailed as error:
                print(f"peer heard: {error}")
            return
        signal.signal(signal.SIGINT, signal.default_int_handler)
        threading.Thread(target=interrupt, args=(comm,)).start()
        try:
            CALLS[call](comm)
        except KeyboardInterrupt:
            print("heard")
            if call == "wait":  # nothing has failed: the operation goes on without its waiter
                comm._abort("was interrupted")
        heard.set(0)

    first, second = run_forked(2, body, op_timeout=NEVER)
    assert first.code == 0 and "heard" in first.output, first.output
    assert "peer heard: " in second.output and "rank 0" in second.output, second.output
    assert "interrupted" in second.output, second.output


@pytest.mark.parametrize("transport", ["auto", "tcp"])
@pytest.mark.parametrize("use", ["barrier", "close", "another group", "exit"])
@pytest.mark.extended
def test_a_signal_handler_may_use_the_communicator_that_it_interrupts(use, transport):
    handling = Flags()

    def body(comm):
        other, x = comm.dup(), np.ones(3)

        def handle(*_):
            handling.set(0)
            if use == "close":
                comm.close()
            else:
                (other if use == "another group" else comm).barrier()
            if use == "exit":
                raise SystemExit

        if comm.rank == 0:
            signal.signal(signal.SIGINT, handle)
            threading.Thread(
                target=lambda: until(lambda: has_pending(comm)) and os.kill(os.getpid(), signal.SIGINT)
            ).start()
            with pytest.raises(SystemExit) if use == "exit" else contextlib.nullcontext():
                comm.allreduce(x)
        else:
            handling.wait(0)
            if use == "another group":  # The handler ends while the interrupted call still waits.
                other.barrier()
            comm.allreduce(x)
            if use in ("barrier", "exit"):
                comm.barrier()
        assert (x == 2).all()

    run_group(2, body, op_timeout=NEVER, transport=transport)


@over_ranks(
    Start("fork", 3, "late_peers"),
    Start("tcp", 3, "late_peers").extended(),
    Start("tcp", 10, "late_peers").slow(),
    Start("fork", 17, "late_peers").slow(),
    Start("mpi", 3, "late_peers").extended(),
)
def test_a_suspended_call_resumes(start, case):
    start.check(case)


@pytest.mark.parametrize("transport", ["auto", "tcp"])
@pytest.mark.parametrize(
    ("handle", "raised", "words"),
    [
        (None, KeyboardInterrupt, None),
        (lambda comm: sys.exit(), SystemExit, None),
        (lambda comm: comm.barrier(), pycoll.Error, "rank 0 cannot use this group"),
        (lambda comm: comm.close(), pycoll.PeerFailed, "closed its communicator in a signal handler"),
    ],
    ids=["Ctrl-C", "exit", "barrier", "close"],
)
@pytest.mark.extended
def test_a_signal_ends_a_stalled_transfer(handle, raised, words, transport):
    """Rank 1 stops in a handler of its own, and so after it has come to the collective."""

    def body(comm):
        x = np.ones(2_000_000)
        peer = comm.allgather_object(os.getpid())[1]
        threading.Thread(target=lambda: until(lambda: has_pending(comm)) and interrupt(comm), daemon=True).start()
        if comm.rank == 1:
            signal.signal(signal.SIGINT, lambda *_: os.kill(peer, signal.SIGSTOP))
            with pytest.raises(pycoll.PeerFailed):
                comm.allreduce(x)
            return
        until(lambda: is_stopped(peer))
        signal.signal(signal.SIGINT, (lambda *_: handle(comm)) if handle else signal.default_int_handler)
        with pytest.raises(raised, match=words):
            comm.allreduce(x)

    run_group(2, body, op_timeout=NEVER, heartbeat=NEVER, transport=transport)


def test_ctrl_c_ends_a_handler_that_waits_behind_the_interrupted_call():
    ended = Flags()

    def body(comm):
        def send_signals():
            until(lambda: has_pending(comm))
            os.kill(os.getpid(), signal.SIGUSR1)
            until(lambda: comm._trace.state()["queued"])
            os.kill(os.getpid(), signal.SIGINT)

        if comm.rank == 0:
            signal.signal(signal.SIGINT, signal.default_int_handler)
            signal.signal(signal.SIGUSR1, lambda *_: comm.barrier())
            threading.Thread(target=send_signals).start()
            with pytest.raises(KeyboardInterrupt):
                comm.allreduce(np.ones(3))
            ended.set(0)
        ended.wait(0)

    run_group(2, body, op_timeout=NEVER)


@pytest.mark.mpi
@pytest.mark.skipif(not available("shm"), reason="no mpirun here")
def test_a_fork_of_a_rank_is_not_a_rank():
    run = run_ranks(FORKS, 2, "shm", timeout=90)
    assert run.ok, run
    lines = run.stdout.splitlines()
    assert lines.count("ended with 0") == 6, run
    assert sum("a fork of a rank is not a rank" in line for line in lines) == 6, run
    assert lines.count("sum 2.0") == 2, run


def test_close_ends_what_nobody_will_serve():
    def body(comm):
        comm.timeout = 50
        twin = comm.dup()
        assert twin.timeout == 50
        twin.timeout = 0.5
        work = twin.recv(np.ones(3), 1 - comm.rank, wait=False, timeout=60)
        twin.close()
        try:
            work.wait(20)
        except pycoll.Error as error:
            print(f"{type(error).__name__}: {error}")

    said = [outcome.output for outcome in run_forked(2, body, timeout=30)]
    assert any("Error: the communicator was closed before this operation was done" in each for each in said), said
    # Who closes a moment later may see that the other has left.
    assert all("communicator was closed" in each for each in said), said


def test_a_rank_without_descriptors_calls_nobody_dead():
    def body(comm):
        import resource

        comm.dup().close()
        comm.barrier()
        if comm.rank == 1:
            most = len(os.listdir("/proc/self/fd")) - 1
            resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
        try:
            comm.dup()
            print("made")
        except pycoll.Error as error:
            print(f"{type(error).__name__}: {error}")

    for outcome in run_forked(3, body, timeout=60):
        assert "made" in outcome.output or "TransportError" in outcome.output, outcome.output
        assert "PeerFailed" not in outcome.output, outcome.output


@pytest.mark.parametrize("spare", range(4))
def test_a_leader_with_few_descriptors_left_raises_no_bare_error(spare):
    """One descriptor may suffice for the group's memory, and leave none for what follows."""

    class Spare(random.Random):
        def randrange(self, _):
            return spare

    def body(comm):
        comm.barrier()
        with contextlib.suppress(pycoll.TransportError):
            (duplicate if comm.rank else without_descriptors)(comm, Spare())

    run_group(2, body)


def test_the_timeout_of_a_message_names_the_rank_that_its_sender_waits_for():
    flags = Flags()

    def body(comm):
        comm.barrier()
        if comm.rank == 0:
            flags.wait(1, 2)
            return
        comm.timeout = 0.2 if comm.rank == 2 else NEVER
        with pytest.raises(pycoll.Timeout, match=r"waiting for rank 1; .*rank 0 last called barrier"):
            comm.sendrecv(np.ones(1), 0, np.empty(1), comm.rank - 1)
        flags.set(comm.rank)

    run_group(3, body)


def test_a_rank_that_becomes_another_program_is_missed(tmp_path):
    def body(comm):
        comm.barrier()
        if comm.rank == 1:
            os.execv("/bin/sh", ["sh", "-c", f"until [ -e {tmp_path}/missed ]; do sleep 0.05; done"])
        try:
            comm.barrier()
        except pycoll.PeerFailed as error:
            print(error)
        (tmp_path / "missed").touch()

    first, _ = run_forked(2, body, op_timeout=NEVER)
    assert first.output.startswith("barrier"), first.output
    assert "rank 1" in first.output and "replaced by another program (exec)" in first.output, first.output


@pytest.mark.parametrize("size", [2, 18])
def test_an_exec_while_a_group_is_created_is_noticed(size, tmp_path, monkeypatch):
    """The others first look at the process for the new group when it runs the other program already."""
    opened = SharedSegment.open

    def body(comm):
        def open_and_exec(*args, **kwargs):
            segment = opened(*args, **kwargs)
            if comm.rank == 1:
                os.execv("/bin/sh", ["sh", "-c", f"cd {tmp_path}; : >began; until [ -e missed ]; do sleep 0.05; done"])
            until((tmp_path / "began").exists)
            return segment

        monkeypatch.setattr(SharedSegment, "open", open_and_exec)
        with pytest.raises(pycoll.PeerFailed, match=r"rank 1 .*replaced by another program"):
            comm.dup().barrier()
        (tmp_path / "missed").touch()

    run_group(size, body, op_timeout=NEVER)


def test_a_rank_that_gets_no_thread_says_so_on_all():
    def body(comm):
        try:
            if comm.rank == 1:
                without_threads(comm, random.Random(1))
            else:
                duplicate(comm, random.Random(1))
        except pycoll.TransportError as error:
            print(error)
        with no_threads(), pytest.raises(pycoll.TransportError, match="a worker could not start its thread"):
            start_thread("a worker", comm.barrier)
        print(comm.allreduce(np.ones(1))[0])  # the one that they were made from goes on

    for outcome in run_forked(2, body, timeout=30, op_timeout=10):
        assert "allreduce: rank 1 could not start the thread of asynchronous operations" in outcome.output
        assert outcome.output.endswith("\n2.0\n"), outcome.output


def test_a_home_that_is_closed_has_no_tuned_table(monkeypatch):
    def refused(path):
        raise PermissionError(13, "Permission denied", str(path))

    monkeypatch.delenv("PYCOLL_TUNED", raising=False)
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)
    monkeypatch.setattr(Path, "is_file", refused)
    assert tuning.load_rules(Path("/home/nobody/tuned.json")) == []

    def unknown():
        raise RuntimeError("Could not determine home directory.")

    monkeypatch.setattr(Path, "home", unknown)
    made = settings.Settings.from_environment()
    assert (made.rules, made.refusal) == ([], "")
