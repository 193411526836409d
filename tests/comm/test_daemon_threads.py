"""A thread that is inside the core when the interpreter ends must not change the program's exit code."""

import sys

from support.launch import run_command

PROGRAM = """
import sys, threading, time
import numpy as np
import pycoll

x, has_begun = np.ones(1 << 20, np.float32), threading.Event()

def work():
    while True:
        pycoll.codec.encode(x, pycoll.Int4())
        has_begun.set()

class SlowEnd:
    def __del__(self, sleep=time.sleep):
        sleep(0.2)  # The thread asks for the GIL while the interpreter is finalizing.

sys.modules["slow_end"] = SlowEnd()
threading.Thread(target=work, daemon=True).start()
assert has_begun.wait(30)
"""


def test_a_daemon_thread_in_the_core_does_not_abort_the_exit():
    done = run_command([sys.executable, "-c", PROGRAM])
    assert done.returncode == 0, done
