"""Ranks that die, and what is left of a run."""

from __future__ import annotations

import os
import random
import signal
import threading

from support.launch import Outcome


def die_within(seconds: float, seed: int, how: int = signal.SIGKILL) -> None:
    """At a random moment, whatever this process is doing then."""
    threading.Timer(random.Random(seed).uniform(0, seconds), os.kill, (os.getpid(), how)).start()


def well(outcomes: list[Outcome], lost: set[int]) -> list[str]:
    """What the survivors printed, all of whom must have ended well."""
    text = "\n".join(f"rank {rank}: {each.code}\n{each.output}" for rank, each in enumerate(outcomes))
    assert all(each.code == (-signal.SIGKILL if rank in lost else 0) for rank, each in enumerate(outcomes)), text
    return [each.output for rank, each in enumerate(outcomes) if rank not in lost]
