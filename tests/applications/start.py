"""Runs an application once, and ends every process that it leaves."""

import ctypes
import os
import subprocess
import tempfile
from contextlib import suppress
from pathlib import Path

import psutil
from support.local_ray import ray_variables

from pycoll.runtime.control.sockets import free_port

HERE = Path(__file__).resolve().parent
BIN = HERE.parents[1] / ".venv" / "bin"
CACHE = HERE.parents[1] / "build" / "applications"
OUT = HERE.parents[1] / "out" / "applications"
PR_SET_CHILD_SUBREAPER = 36
TIMEOUT = 900  # These seconds must be enough for torch.compile and DeepSpeed to compile C++ on a slow machine.


class Failure(Exception):
    """An application failed, or its runs do not show what they must."""


def run(application, python, folder, *, replaced):
    """Leaves its results and its output, the file `log`, in `folder`. Raises Failure."""
    folder.mkdir(parents=True)
    port = free_port()
    script, *arguments = application.command.split()
    launcher = _launcher(application, port)
    variables = common_variables(python, folder) | {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
    if application.launcher == "pycoll":
        launcher += [] if replaced else ["--keep-gloo"]
    elif replaced:
        variables["PYCOLL_REPLACE_GLOO"] = "1"
    command = [python, *launcher, HERE / "scripts" / script, *arguments]
    with tempfile.TemporaryDirectory() as scratch:
        if application.launcher == "ray":
            variables |= ray_variables(Path(scratch)) | {"RAY_TMPDIR": scratch}
        try:
            status = execute(command, scratch, variables, folder / "log", TIMEOUT)
        finally:
            for buffer in Path("/dev/shm").glob(f"deepspeed_allreduce_buffer_{os.getuid()}_127.0.0.1_{port}_*"):
                buffer.unlink()  # DeepSpeed never removes these.
    if status:
        raise Failure(f"it ended with status {status}; see {folder / 'log'}")


def execute(command, cwd, variables, log, timeout):
    """Returns the command's exit status, and leaves its output in the file `log`. Raises Failure at the timeout."""
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)  # Orphans stay our descendants, so they can be found.
    with log.open("w") as file:
        process = subprocess.Popen(command, cwd=cwd, env=variables, stdin=subprocess.DEVNULL, stdout=file, stderr=file)
    try:
        return process.wait(timeout)
    except subprocess.TimeoutExpired:
        raise Failure(f"it did not end in {timeout} s; see {log}") from None
    finally:
        _kill_descendants()


def _launcher(application, port):
    ranks = str(application.ranks)
    return {
        "torchrun": ["-m", "torch.distributed.run", "--master-port", str(port), "--nproc-per-node", ranks],
        "pycoll": [BIN / "pycoll", "run", "-q", "--bind", "none", "-n", ranks],
    }.get(application.launcher, [])


def common_variables(python, folder):
    return {name: value for name, value in os.environ.items() if name != "PYCOLL_REPLACE_GLOO"} | {
        "RESULTS_FOLDER": str(folder),
        "PYTHONPATH": f"{HERE / 'site'}:{HERE / 'scripts'}",
        "PATH": f"{python.parent}:{BIN}:{os.environ['PATH']}",  # DeepSpeed needs ninja.
        "GLOO_SOCKET_IFNAME": "lo",
        "OMP_NUM_THREADS": "1",
        "CUDA_VISIBLE_DEVICES": "",
        "DS_ACCELERATOR": "cpu",
        "HF_HUB_OFFLINE": "1",
        "TORCH_EXTENSIONS_DIR": str(CACHE / "extensions"),
        "TORCHINDUCTOR_CACHE_DIR": str(CACHE / "inductor"),
        "TORCHINDUCTOR_COMPILE_THREADS": "1",
    }


def _kill_descendants():
    descendants = psutil.Process().children(recursive=True)
    for process in descendants:
        with suppress(psutil.NoSuchProcess):
            process.kill()
    psutil.wait_procs(descendants, 10)
