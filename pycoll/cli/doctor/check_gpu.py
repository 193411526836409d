"""`pycoll doctor`: whether the GPUs run pycoll's kernels, and whether peer-to-peer access and NCCL work."""

import json
import subprocess
import sys
import tempfile
from pathlib import Path

from ... import _build_info
from ...errors import DeviceError
from ...runtime.environment.launcher import is_launched
from .check import Check, fail, ok, warn
from .check_software import gpu, reinstall

SECONDS = 120
# NCCL's guide names the usual causes: access control services on a PCI bridge, and an IOMMU that translates.
FIND_CAUSE = "nvidia-smi topo -p2p rw; lspci -vvv | grep ACSCtl"


def run_checks() -> list[Check]:
    name = gpu()
    try:
        from ... import _cuda

        devices = range(_cuda.device_count())
    except ImportError as error:
        if _build_info.CUDA_COMPILER:
            return [warn("CUDA", f"the CUDA module does not load: {error}", reinstall())]
        rebuild = f"PYCOLL_CUDA=pypi {reinstall('-v')}"
        return [warn("CUDA", f"{name}, but pycoll was built without CUDA", rebuild) if name else ok("CUDA", "no GPU")]
    except DeviceError as error:
        return [warn("CUDA", f"{name}, but {error}", "nvidia-smi") if name else ok("CUDA", "no GPU")]
    too_old = {device: why for device in devices if (why := _cuda.why_no_kernels(device))}
    usable = [device for device in devices if device not in too_old]
    if too_old:
        found = f"{'; '.join(too_old.values())}: only the torch backend accepts its tensors, via host memory"
        cuda = warn("CUDA", found, f"export CUDA_VISIBLE_DEVICES={','.join(map(str, usable))}" if usable else "x.cpu()")
    else:
        cuda = ok("CUDA", f"{_cuda.describe_device(0)}, with the CUDA kernels" if usable else "no GPU")
    return [cuda, *(trials(usable) if usable and not is_launched() else [])]


def trials(devices: list[int]) -> list[Check]:
    """Tests peer-to-peer access and NCCL, with one rank on each GPU, or with two ranks if there is only one GPU."""
    facts = ask(devices if len(devices) > 1 else devices * 2)
    if "error" in facts and "peers" not in facts:
        return [fail("GPU peers", facts["error"], "export PYCOLL_CUDA_DIRECT=0")]
    if not facts["direct"]:
        return [warn("GPU peers", "not tested: GPU data is staged through host memory", "unset PYCOLL_CUDA_DIRECT")]
    among = f"{len(devices)} GPUs" if len(devices) > 1 else "two ranks on one GPU"
    reached = ok("GPU peers", f"{among} have working peer-to-peer memory access")
    checks = [warn("GPU peers", facts["peers"], FIND_CAUSE) if facts["peers"] else reached]
    if why := facts.get("error") or facts.get("nccl"):
        checks.append(warn("NCCL", why, "export NCCL_P2P_DISABLE=1"))
    elif "nccl" in facts:
        checks.append(ok("NCCL", f"an all-reduce over {among} gave the right result"))
    return checks


def ask(devices: list[int]) -> dict[str, str]:
    """Runs gpu_rank.py on the devices and returns its results, with an "error" entry if it did not finish."""
    with tempfile.TemporaryDirectory(prefix="pycoll-doctor-") as folder:
        report = Path(folder, "report.json")
        run = [sys.executable, "-m", "pycoll.cli", "run", "--launcher", "env", "--grace", "1", "-n", str(len(devices))]
        rank = [sys.executable, "-m", f"{__package__}.gpu_rank", str(report), *map(str, devices)]
        with subprocess.Popen([*run, *rank], stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as job:
            try:
                lines = [line for line in job.communicate(timeout=SECONDS)[1].splitlines() if line.strip(" -")]
                error = lines[-1].removeprefix("pycoll run: ") if lines else f"exit code {job.returncode}"
            except subprocess.TimeoutExpired:
                job.terminate()  # The launcher then ends its ranks, whereas SIGKILL would leave them on the GPUs.
                error = f"the ranks timed out after {SECONDS} s"
        facts = json.loads(report.read_text()) if report.exists() else {}
    return facts | {"error": error} if job.returncode else facts
