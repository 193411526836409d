"""Where /proc is hidden or not mounted, as in some sandboxes: ranks find each other, and hear of deaths."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from support.launch import run_command, run_group

import pycoll

PYCOLL = Path(sys.executable).with_name("pycoll")

# A program of a mount namespace of its own, with an empty folder over /proc.
HIDDEN = ["unshare", "--mount", "sh", "-c", 'mount -t tmpfs none /proc && exec "$@"', "sh"]


def hidden(*command):
    """Runs a command there."""
    if os.geteuid() or subprocess.run([*HIDDEN, "true"], capture_output=True, timeout=30).returncode:
        pytest.skip("only root can hide /proc")
    env = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])}
    env["LD_ORIGIN_PATH"] = str(Path(sys.executable).resolve().parent)  # conda's Python finds its libraries by $ORIGIN.
    return run_command([*HIDDEN, *command], 100, env=env)


def sums_and_a_death(comm):
    assert comm.allreduce(np.ones(3)).tolist() == [3] * 3
    comm.barrier()
    if comm.rank == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    with pytest.raises(pycoll.PeerFailed, match=r"rank 1 on host .* exited or was killed"):
        comm.barrier()


def test_ranks_share_memory_and_notice_a_death():
    done = hidden(sys.executable, __file__)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
def test_the_command_line():
    doctor = hidden(str(PYCOLL), "doctor", "--ranks", "2")
    assert "shared by processes" in doctor.stdout and not doctor.stderr, doctor
    program = "import pycoll; print('sum', pycoll.init().allreduce(1.0 + 0 * __import__('numpy').ones(1)))"
    ran = hidden(str(PYCOLL), "run", "-n", "2", "--launcher", "env", sys.executable, "-c", program)
    assert (ran.returncode, ran.stdout) == (0, "sum [2.]\n" * 2), ran


if __name__ == "__main__":
    run_group(3, sums_and_a_death, killed={1})
