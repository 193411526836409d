"""`pycoll doctor`: Python, the compiled core, torch, mpi4py."""

import importlib.metadata
import importlib.util
import json
import os
import shlex
import shutil
import sys
import sysconfig
from contextlib import suppress
from pathlib import Path

from ... import _build_info
from ...errors import InvalidArgument
from ...runtime.environment.mpi_library import built_for
from .. import machine
from .check import Check, fail, ok, warn

# These are the CPU flags, as Linux names them, that each SIMD variant of the kernels needs, best first.
SIMD = {"avx512": {"avx512f", "avx512bw", "avx512vl", "avx512dq"}, "avx2": {"avx2", "f16c"}, "neon": {"asimd"}}
DISTRIBUTION = "pycoll-collectives"
# A bare `pip` may belong to another environment, and the environments that uv creates have none.
_USES_UV = not importlib.util.find_spec("pip") and bool(
    shutil.which("uv") or "\nuv = " in machine.read_if_there(f"{sys.prefix}/pyvenv.cfg")
)
PIP = ("uv pip install --python {}" if _USES_UV else "{} -m pip install").format(shlex.quote(sys.executable))


def reinstall(*options: str) -> str:
    """Returns the command that reinstalls pycoll from the folder, repository or archive that it was installed from.

    options: extra arguments for pip. With any, pycoll is built from source even if it was installed from a wheel.
    """
    origin: dict = {}
    with suppress(importlib.metadata.PackageNotFoundError):
        origin = json.loads(importlib.metadata.distribution(DISTRIBUTION).read_text("direct_url.json") or "{}")
    remark = ""
    if "dir_info" in origin:
        source = ["-e"] * bool(origin["dir_info"].get("editable")) + [origin["url"]]
    elif vcs := origin.get("vcs_info"):
        inside = f"#subdirectory={origin['subdirectory']}" if "subdirectory" in origin else ""
        source = [f"{vcs['vcs']}+{origin['url']}@{vcs['commit_id']}{inside}"]
    elif "archive_info" in origin and not (options and origin["url"].endswith(".whl")):
        source = [origin["url"]]
    else:  # No package index has the distribution, so its name would fetch nothing, or somebody else's.
        source, remark = ["."], "  # in a checkout of pycoll"
    return f"{PIP} --force-reinstall --no-deps --no-cache-dir {shlex.join([*options, *source])}{remark}"


def installed(package: str) -> str:
    """Returns the installed version of the package, or "" if it is not installed."""
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return ""


def python() -> Check:
    found = f"{sys.version.split()[0]} at {sys.executable}"
    if sysconfig.get_config_var("Py_GIL_DISABLED"):
        fix = "python -W 'ignore:The global interpreter lock' SCRIPT  # or use a Python with the GIL"
        return warn("Python", f"{found} is free-threaded, but importing pycoll enables the GIL", fix)
    return ok("Python", found)


def core() -> list[Check]:
    try:
        from ... import _core
    except ImportError as error:
        return [fail("pycoll", f"the compiled core does not load: {error}", reinstall())]
    built = ok("pycoll", f"{_build_info.VERSION}, built with {_build_info.COMPILER}")
    try:
        return [built, simd(_core.simd())]
    except InvalidArgument as wrong:
        return [built, fail("SIMD", str(wrong), "unset PYCOLL_SIMD")]


def modules() -> list[Check]:
    """Reports which optional modules were built, regardless of the machine's hardware."""
    if _build_info.CUDA_COMPILER:
        codes = ", ".join(_build_info.CUDA_CODES.split()).replace("compute_", "PTX of compute_")
        cuda = f"built with nvcc {_build_info.CUDA_COMPILER} for {codes}"
    else:
        cuda = f"not built: {_build_info.WHY_NO_CUDA}"
    mpis = " and ".join(map(" ".join, built_for().items()))
    mpi = f"built for {mpis}" if mpis else "not built: mpirun's ranks use shared memory and TCP"
    return [ok("CUDA module", cuda), ok("MPI modules", mpi)]


def simd(used: str) -> Check:
    flags = set()
    for line in machine.read_if_there("/proc/cpuinfo").splitlines():
        if line.startswith(("flags", "Features")):  # x86-64, Arm
            flags = set(line.split(":", 1)[1].split())
            break
    best = next((name for name, needed in SIMD.items() if needed <= flags), "scalar")
    if used == best or best == "scalar":
        return ok("SIMD", used)
    if "PYCOLL_SIMD" in os.environ:
        return warn("SIMD", f"{used}, but this CPU supports {best}", "unset PYCOLL_SIMD")
    return warn("SIMD", f"{used}, but this CPU supports {best}", reinstall())


def torch() -> Check:
    version = installed("torch")
    if not version:
        return warn("torch", "not installed: the optimizers and the torch backend need it", f"{PIP} torch")
    return ok("torch", version)


def mpi4py() -> Check:
    version = installed("mpi4py")
    if not version:
        return warn("mpi4py", "not installed: Communicator.from_mpi needs it", f"{PIP} mpi4py")
    return ok("mpi4py", version)


def gpu() -> str:
    """Returns the first GPU's name, or "" if there is none."""
    try:
        folder = next(Path("/proc/driver/nvidia/gpus").iterdir())
        lines = (folder / "information").read_text().splitlines()
    except OSError, StopIteration:
        return ""
    return next((line.split(":", 1)[1].strip() for line in lines if line.startswith("Model")), "NVIDIA GPU")


def run_checks() -> list[Check]:
    return [python(), *core(), *modules(), torch(), mpi4py()]
