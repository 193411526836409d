"""`make wheels`: dist/ gets the sdist, and a manylinux_2_28 wheel for each of CPython 3.14 and 3.15 that is found.

Wheels are for this machine's kind of processor. Each is audited, then tried in a fresh environment outside the
checkout. Arguments name interpreters instead.
"""

import os
import shutil
import subprocess
import sys
import tempfile
import time
import zipfile
from collections.abc import Iterator
from pathlib import Path

import toolchain

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
WORK, DIST = ROOT / "build" / "wheels", ROOT / "dist"
PLATFORM = f"manylinux_2_28_{toolchain.MACHINE}"
MOST_BYTES = 20_000_000


def run(*words: object) -> str:
    done = subprocess.run(list(map(str, words)), capture_output=True, text=True, timeout=3 * 3600)
    if done.returncode:
        sys.exit(f"{' '.join(map(str, words))}\n{done.stdout}{done.stderr}")
    return done.stdout.strip()


def interpreters() -> Iterator[str]:
    """In PATH, or pyenv's."""
    pyenv = Path(os.environ.get("PYENV_ROOT", Path.home() / ".pyenv"))
    for name in ("python3.14", "python3.15"):
        for python in filter(None, (*pyenv.glob(f"versions/*/bin/{name}"), shutil.which(name))):
            if not subprocess.run([python, "-c", ""], capture_output=True, timeout=60).returncode:
                yield str(python)
                break
        else:
            print(f"{name}: not found")


def build_core() -> dict[str, Path]:
    """libpycoll and the CUDA kernels know no Python, so they are compiled once. Returns the defines that name them."""
    folder, core = WORK / "core", WORK / "libpycoll.so"
    no_spills = f"-DCMAKE_CUDA_COMPILER_LAUNCHER={sys.executable};{ROOT / 'tools' / 'check_spills.py'};--launcher"
    options = ["-DPYCOLL_PYTHON=OFF", "-DPYCOLL_MPI=OFF", "-DPYCOLL_CUDA=ON", no_spills]
    run("cmake", "-S", ROOT, "-B", folder, "-G", "Ninja", *options)
    run("cmake", "--build", folder, "--target", "pycoll", "pycoll_cuda_kernels", "--", "-k0")  # names every spill
    run("strip", "--strip-unneeded", "-o", core, folder / core.name)
    return {"PYCOLL_CORE": core, "PYCOLL_CUDA_KERNELS": folder / "libpycoll_cuda_kernels.a"}


def build_wheel(python: Path, folder: Path, **defines: object) -> Path:
    settings = [f"--config-settings=cmake.define.{name}={value}" for name, value in defines.items()]
    run(sys.executable, "-m", "pip", "--python", python, "wheel", "--no-deps", "-w", folder, *settings, ROOT)
    (plain,) = folder.glob("*.whl")
    run("wheel", "unpack", "-d", folder / "open", plain)
    for library in (folder / "open").rglob("*.so"):  # this compiler adds a folder of its own
        run("patchelf", "--set-rpath", "$ORIGIN", library)
    run("wheel", "pack", "-d", folder, *(folder / "open").iterdir())
    run("auditwheel", "repair", "--plat", PLATFORM, "--only-plat", "-w", folder / "done", plain)
    (wheel,) = (folder / "done").iterdir()
    if foreign := [name for name in zipfile.ZipFile(wheel).namelist() if ".libs/" in name and ".so" in name]:
        sys.exit(f"{wheel.name} has libraries of others: {foreign}")
    if wheel.stat().st_size > MOST_BYTES:
        sys.exit(f"{wheel.name} has {wheel.stat().st_size} bytes, wanted at most {MOST_BYTES}")
    return wheel


def main() -> None:
    os.environ.update(toolchain.environment(WORK), PATH=f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    run(sys.executable, "-m", "build", "--sdist", "--no-isolation", "--skip-dependency-check", "--outdir", DIST, ROOT)
    begin = time.monotonic()
    core = build_core()
    print(f"libpycoll and the CUDA kernels: {time.monotonic() - begin:.0f} s", flush=True)
    for interpreter in sys.argv[1:] or interpreters():
        with tempfile.TemporaryDirectory(prefix="pycoll-wheel-") as name:
            python = Path(name, "venv", "bin", "python")
            run(interpreter, "-m", "venv", python.parents[1])
            begin = time.monotonic()
            wheel = build_wheel(python, Path(name), PYCOLL_CUDA="ON", **core)
            print(f"{wheel.name}: {wheel.stat().st_size / 1e6:.1f} MB, {time.monotonic() - begin:.0f} s", flush=True)
            run(python, "-m", "pip", "install", "--no-compile", wheel)
            print(run(python, HERE / "try_installed.py"), flush=True)
            shutil.copy(wheel, DIST)
    print(run("twine", "--no-color", "check", "--strict", *sorted(DIST.iterdir())))


if __name__ == "__main__":
    main()
