"""Prints the stages that CI adds to `make test` for the changes since a commit: `python tests/changes.py [BASE]`."""

import subprocess
import sys
from collections.abc import Iterable
from fnmatch import fnmatch
from pathlib import Path

# What runs where the change is unknown. "core" has no sources: it runs the folders of CORE in tiers.py in depth.
ALL_STAGES = ("core", "cpp", "sanitizers", "mock", "mpich", "keras", "site")

CXX = ("csrc/*", "tests/cpp/*")
DEVICE_CODE = ("csrc/*cuda*", "csrc/*device*", "csrc/*stream_mark*", "csrc/kernels/low_rank/*", "tests/cuda_stand_in/*")
DEVICE_CODE += ("pycoll/*cuda*", "pycoll/*device*", "pycoll/*nccl*", "pycoll/*staging.py", "pycoll/*/streams.py")
DEVICE_CODE += ("pycoll/comm/call_streams.py", "pycoll/comm/peer_access.py", "pycoll/comm/symmetric.py")
ARRAY_USERS = ("pycoll/codec/*", "pycoll/comm/*", "pycoll/optim/*", "pycoll/torch/*", "pycoll/training/*")
ARRAY_USERS += ("pycoll/local_steps/*",)
START_UP = ("pycoll/runtime/environment/*", "pycoll/runtime/control/*", "pycoll/*probe.py", "pycoll/comm/world.py")
SAVED_STATE = ("pycoll/training/gradients/*saved*", "pycoll/training/state/*")
CODECS = ("pycoll/codec/*", "csrc/codec/*", "csrc/kernels/*")
MANUAL = ("*.md", "docs/*", "examples/*", "bench/results/*")
SYSTEMS = ("federated", "gossip", "mapreduce", "parameter_server", "pool")

# Each stage, and the paths whose change can break it. A stage that is named after a folder of tests runs that folder in
# depth, and also follows tests/FOLDER and pycoll/FOLDER.
SOURCES = {
    "cpp": CXX,
    "sanitizers": CXX,
    "mock": (*DEVICE_CODE, *ARRAY_USERS, "tests/device/*", "bench/gpu/*", "tests/benchmarks/test_gpu_*"),
    "mpich": (
        *("csrc/transport/*", "csrc/bind/mpi_*", "pycoll/runtime/bootstrap/*", "pycoll/cli/run/*", *START_UP),
        *("tests/transport/*", "tests/runtime/bootstrap/*"),
    ),
    "keras": (
        "pycoll/keras/*",
        "pycoll/jax/*",
        "pycoll/training/gradients/*",
        "tests/keras_tests/*",
        "tests/jax_tests/*",
    ),
    "site": (*MANUAL, "LICENSE", "pycoll/*__init__.py", "tools/build_site.py", "tools/wheels/*", "tests/newcomer/*"),
    "base": ("tests/released/*", "pycoll/_*", "pycoll/errors.py", "pycoll/codec/*", "csrc/codec/*", *SAVED_STATE),
    "benchmarks": ("bench/*",),
    "cli": ("csrc/predict/*", "pycoll/__main__.py"),
    "codec": CODECS,
    "comm": (
        *CODECS,
        "csrc/algo/*",
        "csrc/bind/*",
        "csrc/comm/*",
        "csrc/core/*",
        "csrc/pattern/*",
        "pycoll/loopback.py",
    ),
    "data": (),
    "device": DEVICE_CODE,
    "documentation": MANUAL,
    "elastic": SAVED_STATE,
    "federated": (),
    "gossip": (),
    "jax_tests": ("pycoll/jax/*", "_pycoll_startup/*", "csrc/bind/*jax*"),
    "local_steps": ("pycoll/optim/local/*",),
    "mapreduce": ("csrc/records/*", "csrc/bind/*records*"),
    "optim": ("pycoll/training/gradients/*", "pycoll/training/state/*", "pycoll/transformers/*"),
    "parameter_server": (),
    "pool": (),
    "runtime/bootstrap": START_UP,
    "runtime/control": (),
    "runtime/environment": (),
    "runtime/membership": (
        "csrc/membership/*",
        "csrc/liveness/*",
        "pycoll/comm/continuing.py",
        "pycoll/optim/*recovery.py",
    ),
    "runtime/messages": ("csrc/comm/p2p/*", "pycoll/comm/point_to_point.py"),
    "runtime/monitor": ("csrc/trace/*", "pycoll/trace.py"),
    "runtime/probes": (),
    "runtime/security": ("csrc/*tls*", "csrc/core/hmac*", "csrc/core/openssl*", "pycoll/*tls*", "_pycoll_startup/*"),
    "runtime/torch_internals": (),
    "systems": tuple(f"pycoll/{name}/*" for name in SYSTEMS),
    "tools": ("tools/check_*", "tools/write_reference.py", ".importlinter", ".github/*"),
    "torch_backend": ("pycoll/torch/*", "pycoll/torchft.py", "pycoll/runtime/torch_internals/*", "_pycoll_startup/*"),
    "training/gradients": ("pycoll/codec/*", "pycoll/torch/ddp/*"),
    "training/state": (),
    "training/weights": (),
    "transport": ("csrc/transport/*", "csrc/liveness/*"),
}


def stages_of(file: str) -> set[str]:
    """The stages that a change of this file can break: all, if the table does not know it."""
    found = {
        stage
        for stage, patterns in SOURCES.items()
        if any(fnmatch(file, pattern) for pattern in (f"tests/{stage}/*", f"pycoll/{stage}/*", *patterns))
    }
    return found or set(ALL_STAGES)


def choose_stages(files: Iterable[str] | None) -> list[str]:
    """files: those that have changed, or None if that is unknown."""
    return sorted(ALL_STAGES if files is None else set().union(*map(stages_of, files)))


def _git(root: Path, *words: str) -> list[str]:
    line = ["git", "-c", "core.quotePath=false", *words]
    return subprocess.run(
        line, cwd=root, capture_output=True, encoding="utf-8", timeout=60, check=True
    ).stdout.splitlines()


def changed_files(root: Path, base: str = "") -> list[str] | None:
    """Lists the changes, committed or not, since the checkout left `base`. Returns None if git cannot tell.

    The default is main, or else origin/main, if the checkout has commits that it lacks.
    """
    for name in [base] if base else ["main", "origin/main"]:
        try:
            fork = _git(root, "merge-base", name, "HEAD")
            if base or fork != _git(root, "rev-parse", "HEAD"):
                tracked = _git(root, "diff", "--name-only", "--relative", "--no-renames", *fork, "--")
                return tracked + _git(root, "ls-files", "-o", "--exclude-standard")
        except FileNotFoundError, subprocess.CalledProcessError:
            continue
    return None


if __name__ == "__main__":
    print(*choose_stages(changed_files(Path(__file__).parents[1], *sys.argv[1:])), sep=",")
