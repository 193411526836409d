"""Whether pycoll has kernels for this machine's GPUs. It is asked before anything is compiled."""

import re
import shutil
import subprocess

_LEAST, _LEAST_OF_NVCC_13 = (7, 0), (7, 5)


def why_unsupported() -> str:
    """One sentence, or an empty string. If the tools do not answer, the build finds out."""
    nvcc = shutil.which("nvcc") or "/usr/local/cuda/bin/nvcc"
    release = re.search(r"release (\d+)", _output(nvcc, "--version"))
    is_new = bool(release and int(release[1]) >= 13)
    least = _LEAST_OF_NVCC_13 if is_new else _LEAST
    listed = _output("nvidia-smi", "--query-gpu=name,compute_cap", "--format=csv,noheader")
    gpus = [(name, (int(major), int(minor))) for name, major, minor in re.findall(r"(.+), (\d+)\.(\d+)", listed)]
    if not gpus or any(capability >= least for _, capability in gpus):
        return ""
    name, (major, minor) = gpus[0]
    return (
        f"the {name} has compute capability {major}.{minor}, but pycoll's kernels need {least[0]}.{least[1]} or more"
        f"{' with nvcc 13' * is_new}; choose another GPU, such as a T4"
    )


def gpu_names() -> str:
    return ", ".join(_output("nvidia-smi", "--query-gpu=name", "--format=csv,noheader").splitlines())


def _output(*command: str) -> str:
    try:
        return subprocess.run(command, capture_output=True, text=True, timeout=30).stdout
    except OSError, subprocess.TimeoutExpired:
        return ""
