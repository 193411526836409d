"""A function in a forked process. The parent must not have used CUDA yet, or the child has no device."""

import os
import signal
import time
import traceback
from collections.abc import Callable
from multiprocessing.connection import Connection, Pipe
from typing import Any

from cuda_stand_in.runtime import CudaError

from .table import Broken, NotChecked, Refuted

GONE = 3.0  # seconds after which a process that is killed and not gone, as a driver may hold it, is left
# These say that the machine cannot run an experiment, and nothing about its belief.
UNFIT = {
    "cudaErrorDevicesUnavailable",
    "cudaErrorInsufficientDriver",
    "cudaErrorMemoryAllocation",
    "cudaErrorNoDevice",
    "cudaErrorNoKernelImageForDevice",
    "cudaErrorUnsupportedPtxVersion",
}


class Child:
    """Runs work(pipe). receive() returns what that sends, and at last what it returns or raises."""

    def __init__(self, work: Callable[[Connection], object], seconds: float) -> None:
        self._seconds, self._deadline = seconds, time.monotonic() + seconds
        self.pipe, theirs = Pipe()
        self._code: int | None = None
        self._pid = os.fork()
        if self._pid == 0:
            try:
                signal.signal(signal.SIGTERM, signal.SIG_DFL)
                self.pipe.close()
                theirs.send(_result_of(work, theirs))
            finally:
                os._exit(0)
        theirs.close()

    def send(self, message: object) -> None:
        self.pipe.send(message)

    def receive(self) -> Any:
        if not self.pipe.poll(max(0, self._deadline - time.monotonic())):
            raise Refuted(f"its process was not done after {self._seconds:.3g} s")
        try:
            message = self.pipe.recv()
        except EOFError, ConnectionError:
            self.kill()
            code = self._code or 0
            how = f"died of {signal.Signals(-code).name}" if code < 0 else f"returned {code}"
            raise Refuted(f"its process {how}") from None
        if isinstance(message, Exception):
            raise message
        return message

    def kill(self) -> None:
        """Returns when the process is gone, and its context with it."""
        if self._code is None:
            os.kill(self._pid, signal.SIGKILL)
        deadline = time.monotonic() + GONE
        while self._code is None and time.monotonic() < deadline:
            pid, status = os.waitpid(self._pid, os.WNOHANG)
            if pid:
                self._code = os.waitstatus_to_exitcode(status)
            else:
                time.sleep(0.002)

    def __enter__(self) -> Child:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        self.pipe.close()


def _result_of(work: Callable[[Connection], object], pipe: Connection) -> object:
    try:
        return work(pipe)
    except (Refuted, NotChecked, Broken) as said:
        return said
    except CudaError as error:
        return NotChecked(str(error)) if error.name in UNFIT else Refuted(str(error))
    except Exception as error:
        traceback.print_exc()
        return Broken(f"{type(error).__name__}: {error}")
