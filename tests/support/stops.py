"""Stops a rank until another one resumes it."""

import os
import signal

from support.waiting import is_stopped, until


def stop() -> None:
    os.kill(os.getpid(), signal.SIGSTOP)


def resume(pid: int) -> None:
    until(lambda: is_stopped(pid))
    os.kill(pid, signal.SIGCONT)
