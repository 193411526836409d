"""What can happen to a rank, as a table: how it is done, and what the other ranks must raise."""

import ctypes
import os
import random
import resource
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

import numpy as np

import pycoll

from .events import note

Act = Callable[[pycoll.Communicator, random.Random], object]
LONG, SHORT = 20.0, 1.0  # deadlines of operations, seconds: never reached, and soon reached


class Kind(NamedTuple):
    """One row of the table."""

    act: Act  # on the victim
    raises: str = ""  # the class that the other ranks raise; none: they go on, and the victim as well
    meanwhile: Act | None = None  # what the others call; all raise, also the victim, and go on. None: their work
    sudden: bool = False  # another thread can do it, in the middle of whatever the rank does
    by: str = "all"  # who raises: "all", "all or none", "some"
    timeout: float = LONG

    @property
    def ends(self) -> bool:
        """Whether the communicator cannot be used afterwards."""
        return bool(self.raises) and self.meanwhile is None


def send_self(number: signal.Signals) -> Act:
    return lambda comm, draw: os.kill(os.getpid(), number)


def exit_with(code: int, how: Callable[[int], object]) -> Act:
    return lambda comm, draw: how(code)


def fail(comm: pycoll.Communicator, draw: random.Random) -> None:
    raise ZeroDivisionError("the victim's own")


def become_another_program(comm: pycoll.Communicator, draw: random.Random) -> None:
    os.execv("/bin/sleep", ["sleep", "2.5"])


def close(comm: pycoll.Communicator, draw: random.Random) -> None:
    comm.close()
    time.sleep(0.2)


def stop(seconds: float) -> Act:
    """SIGSTOP; a child sees to it that this does not last for ever."""

    def act(comm: pycoll.Communicator, draw: random.Random) -> None:
        victim = os.getpid()
        if os.fork() == 0:
            end = time.monotonic() + seconds
            while time.monotonic() < end and os.getppid() == victim:
                time.sleep(0.01)
            if os.getppid() == victim:
                os.kill(victim, signal.SIGCONT)
            os._exit(0)
        os.kill(victim, signal.SIGSTOP)

    return act


def be_late(seconds: float) -> Act:
    return lambda comm, draw: time.sleep(seconds)


# ---- Forks


def fork(ending: Callable[[pycoll.Communicator], object]) -> Act:
    """A child that ends in some way, as quickly as a child does."""

    def act(comm: pycoll.Communicator, draw: random.Random) -> None:
        child = os.fork()
        if not child:
            os.dup2(os.open(os.devnull, os.O_WRONLY), 2)  # its traceback is not the rank's
            ending(comm)
            sys.exit(0)
        end = time.monotonic() + 10
        while not os.waitpid(child, os.WNOHANG)[0]:
            if time.monotonic() > end:
                os.kill(child, signal.SIGKILL)
                raise TimeoutError("a fork of the victim does not end")
            time.sleep(0.001)

    return act


def call_in_fork(comm: pycoll.Communicator) -> None:
    try:
        comm.allreduce(np.ones(3))
        note(comm.rank, "wrong", text="a fork took part in an allreduce")
    except pycoll.Error:
        pass


# ---- Limits of the system


def duplicate(comm: pycoll.Communicator, draw: random.Random) -> None:
    with comm.dup() as twin:
        x = np.ones(4)
        twin.allreduce(x, wait=False).wait()


def without_descriptors(comm: pycoll.Communicator, draw: random.Random) -> None:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    highest = max(map(int, os.listdir("/proc/self/fd")))
    fillers = [os.open(os.devnull, os.O_RDONLY)]
    while fillers[-1] < highest:
        fillers.append(os.open(os.devnull, os.O_RDONLY))
    resource.setrlimit(resource.RLIMIT_NOFILE, (fillers[-1] + 1 + draw.randrange(12), before[1]))
    try:
        duplicate(comm, draw)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)
        for filler in fillers:
            os.close(filler)


@contextmanager
def no_threads() -> Iterator[None]:
    """Stacks larger than any memory: no thread can start, as where a container's limit of them is reached."""
    libc, attributes = ctypes.CDLL(None), ctypes.create_string_buffer(256)
    libc.pthread_getattr_default_np(attributes)
    before = ctypes.c_size_t()
    libc.pthread_attr_getstacksize(attributes, ctypes.byref(before))
    libc.pthread_attr_setstacksize(attributes, ctypes.c_size_t(1 << 50))
    libc.pthread_setattr_default_np(attributes)
    try:
        yield
    finally:
        libc.pthread_attr_setstacksize(attributes, before)
        libc.pthread_setattr_default_np(attributes)


def without_threads(comm: pycoll.Communicator, draw: random.Random) -> None:
    with no_threads():
        duplicate(comm, draw)


# ---- Calls that do not fit each other


def allreduce(count: int = 100, dtype: str = "float32", **arguments: object) -> Act:
    """Asynchronous half of the time; others draw the same."""

    def act(comm: pycoll.Communicator, draw: random.Random) -> None:
        x = np.ones(count, dtype)
        if draw.random() < 0.5:
            comm.allreduce(x, **arguments)  # type: ignore[call-overload]
        else:
            comm.allreduce(x, wait=False, **arguments).wait()  # type: ignore[call-overload]

    return act


def broadcast(root: int, writable: bool = True) -> Act:
    def act(comm: pycoll.Communicator, draw: random.Random) -> None:
        x = np.ones(100, np.float32)
        x.flags.writeable = writable
        comm.broadcast(x, root)

    return act


def pass_on(count: int) -> Act:
    """Every rank sends to the next. What does not fit is raised by its receiver."""

    def act(comm: pycoll.Communicator, draw: random.Random) -> None:
        after, before = (comm.rank + 1) % comm.size, (comm.rank - 1) % comm.size
        comm.sendrecv(np.ones(count), after, np.ones(count), before)

    return act


def symmetric(count: int) -> Act:
    return lambda comm, draw: comm.empty(count)


def split(color: int) -> Act:
    return lambda comm, draw: comm.split(color)


def differs(act: Act, meanwhile: Act | None = None) -> Kind:
    return Kind(act, "MismatchError", meanwhile or allreduce())


def refused(act: Act, meanwhile: Act | None = None) -> Kind:
    return Kind(act, "InvalidArgument", meanwhile or allreduce())


KINDS = {
    "kill": Kind(send_self(signal.SIGKILL), "PeerFailed", sudden=True),
    "terminate": Kind(send_self(signal.SIGTERM), "PeerFailed", sudden=True),
    "interrupt": Kind(send_self(signal.SIGINT), "PeerFailed", sudden=True),
    "exit-at-once-0": Kind(exit_with(0, os._exit), "PeerFailed", sudden=True),
    "exit-at-once-1": Kind(exit_with(1, os._exit), "PeerFailed", sudden=True),
    "exec": Kind(become_another_program, "PeerFailed", sudden=True),
    "exit-0": Kind(exit_with(0, sys.exit), "PeerFailed"),
    "exit-1": Kind(exit_with(1, sys.exit), "PeerFailed"),
    "exception": Kind(fail, "PeerFailed"),
    "close": Kind(close, "PeerFailed"),
    "stop": Kind(stop(SHORT + 2), "PeerFailed", sudden=True, timeout=SHORT),
    "pause": Kind(stop(0.2), sudden=True),
    "late": Kind(be_late(0.2)),
    "too-late": Kind(be_late(SHORT + 0.5), "Timeout", timeout=SHORT),
    "fork-ends": Kind(fork(lambda comm: None)),
    "fork-exits-at-once": Kind(fork(lambda comm: os._exit(1))),
    "fork-is-killed": Kind(fork(lambda comm: os.kill(os.getpid(), signal.SIGKILL))),
    "fork-closes": Kind(fork(lambda comm: comm.close())),
    "fork-calls": Kind(fork(call_in_fork)),
    "no-descriptors": Kind(without_descriptors, "TransportError", duplicate, by="all or none"),
    "no-threads": Kind(without_threads, "TransportError", duplicate),
    "another-count": differs(allreduce(99)),
    "another-dtype": differs(allreduce(dtype="float64")),
    "another-op": differs(allreduce(op="max")),
    "another-algorithm": differs(allreduce(algo="tree"), allreduce(algo="ring")),
    "another-codec": differs(allreduce(codec=pycoll.Int8()), allreduce(codec=pycoll.Cast("bf16"))),
    "no-codec": differs(allreduce(), allreduce(codec=pycoll.Int8())),
    "another-root": differs(broadcast(1), broadcast(0)),
    "another-operation": differs(broadcast(0)),
    "another-memory": differs(symmetric(5000), symmetric(4000)),
    "another-message": Kind(pass_on(99), "MismatchError", pass_on(100), by="some"),
    "no-group": differs(allreduce(), duplicate),
    "wrong-color": refused(split(-5), split(0)),
    "wrong-root": refused(broadcast(9999), broadcast(0)),
    "read-only": refused(broadcast(0, writable=False), broadcast(1)),
    "wrong-op": refused(allreduce(op="xor")),
    "wrong-timeout": refused(allreduce(timeout=-1)),
}
