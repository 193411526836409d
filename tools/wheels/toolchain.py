"""Compilers for manylinux_2_28 without a container, from conda-forge.

As in manylinux's own images, programs are linked to glibc 2.28 and to a libstdc++ of its time; only what that lacks of
C++20 is linked in.
"""

import platform
import shutil
import subprocess
import sys
from pathlib import Path

MACHINE = platform.machine()
TARGET = f"{MACHINE}-conda-linux-gnu"
SUBDIR = "linux-64" if MACHINE == "x86_64" else f"linux-{MACHINE}"
PACKAGES = {
    "compiler": [f"gxx_impl_{SUBDIR}=12", f"sysroot_{SUBDIR}=2.28"],
    "old": ["--no-deps", "libstdcxx-ng=7"],
    # The machine's own nvcc is not used: sm_120 needs CUDA 12.8, and CUDA 13 lacks sm_70 and needs driver 580.
    "cuda": ["cuda-nvcc-impl=12.9", "cuda-cuobjdump=12.9"],
}


def environment(folder: Path) -> dict[str, str]:
    """Variables for CMake. Installs what `folder` does not have yet."""
    for name, packages in PACKAGES.items():
        if (folder / name).exists():
            continue
        conda = next(filter(None, map(shutil.which, ("micromamba", "mamba", "conda"))), None)
        if not conda:
            sys.exit("make wheels needs micromamba, mamba or conda for its compilers; with Docker, run cibuildwheel")
        create = [conda, "create", "--quiet", "--yes", "-c", "conda-forge", "-p", folder / name]
        subprocess.run([*create, *packages], check=True, timeout=1800)
    new = next((folder / "compiler").rglob("libstdc++.a"))
    (folder / "link").mkdir(exist_ok=True)
    (folder / "link" / "libstdc++.so").write_text(f'INPUT("{folder}/old/lib/libstdc++.so.6" "{new}")\n')
    programs = folder / "compiler" / "bin" / TARGET
    return {
        "CC": f"{programs}-gcc",
        "CXX": f"{programs}-g++",
        "CUDACXX": f"{folder}/cuda/bin/nvcc",
        "CUDAHOSTCXX": f"{programs}-g++",
        # --compress-mode=size would need the driver of CUDA 12.4. The check for spills reads what ptxas says.
        "CUDAFLAGS": "-Xfatbin=-compress-all -Xptxas=-v",
        "LDFLAGS": f"-L{folder}/link -pthread -Wl,--exclude-libs,libstdc++.a",
    }
