"""NVIDIA's Multi-Process Service while ranks share a GPU: else only one process's kernels run at a time, so the ranks
wait for each other on their hosts, and a collective's time says little about its kernels."""

import contextlib
import os
import shutil
import subprocess
import tempfile
import time
from pathlib import Path

from harness.processes import ProcessTree

SECONDS = 10.0  # that it may take to begin, and to end


class Mps:
    """A service of our own, beside one that the machine may have. variables: with them a process uses it."""

    def __init__(self) -> None:
        self.variables: dict[str, str] = {}
        self._process: ProcessTree | None = None

    def start(self) -> str:
        """Why there is none; empty if it has begun."""
        control = shutil.which("nvidia-cuda-mps-control")
        if control is None:
            return "there is no nvidia-cuda-mps-control"
        self._folder = tempfile.mkdtemp(prefix="pycoll-mps-")
        self.variables = {"CUDA_MPS_PIPE_DIRECTORY": self._folder, "CUDA_MPS_LOG_DIRECTORY": self._folder}
        self._process = ProcessTree(
            [control, "-f"],
            self.variables,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        deadline = time.monotonic() + SECONDS
        while not Path(self._folder, "control").exists():
            if self._process.poll() is not None or time.monotonic() > deadline:
                self.stop()
                return "nvidia-cuda-mps-control did not begin"
            time.sleep(0.05)
        return ""

    def stop(self) -> None:
        """Ends it and its server, and nothing else."""
        if self._process is None:
            return
        with contextlib.suppress(subprocess.TimeoutExpired):
            subprocess.run(
                ["nvidia-cuda-mps-control"],
                input=b"quit -t 2\n",
                env=os.environ | self.variables,
                capture_output=True,
                timeout=SECONDS,
            )
        self._process.end()
        self._process, self.variables = None, {}
        shutil.rmtree(self._folder, ignore_errors=True)
