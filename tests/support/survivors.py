"""Ranks that die."""

import os
import random
import signal
import threading


def die_within(seconds: float, seed: int, how: int = signal.SIGKILL) -> None:
    """At a random moment, whatever this process is doing then."""
    threading.Timer(random.Random(seed).uniform(0, seconds), os.kill, (os.getpid(), how)).start()
