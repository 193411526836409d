"""Takes away one wait, event, fence or lifetime at a time from the code for CUDA, and says which test misses it.

    make mutations                     # all of them: the table is out/mutations.txt
    make mutations ONLY="staging lead"  # those whose file or text has one of the words

Each is applied to a copy of the tree in build/mutations, where what it changes is built and tested: first on the
stand-in, where streams run late and STAND_IN_RACES reports what nothing orders, then in C++. A mutation that no test
finds is a test to be written, or code that is not needed. It takes a minute a mutation, so CI does not run it.
"""

import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))
import cuda_stand_in
from cuda_stand_in.mutation_list import BOUNCE, MUTATIONS, Mutation

ROOT = Path(__file__).resolve().parent.parent.parent
COPY = ROOT / "build" / "mutations"
BIN = ROOT / ".venv" / "bin"
BUILT = COPY / "build" / "cpp"
TIMEOUT = 90  # seconds that a check may take; it takes a fifth


class Check(NamedTuple):
    name: str
    command: tuple[str, ...]
    target: str = ""  # what has to be built for it, beside libpycoll
    transport: str = "shm"
    checks_races: bool = True


def in_cpp(program: str, name: str) -> Check:
    return Check(name, (str(BUILT / "tests" / "cpp" / name),), program)


def on_ranks(ranks: int, *cases: str, transport: str = "shm") -> Check:
    command = (str(BIN / "python"), "-m", "pycoll.cli", "run", "-n", str(ranks), "run_cases.py", *cases)
    return Check(f"{' '.join(cases)} over {transport}", command, transport=transport)


def in_python(tests: str) -> Check:
    return Check(tests, (str(BIN / "python"), "-m", "pytest", "-q", "-x", "-p", "no:cacheprovider", "-m", "", tests))


CORE = [
    on_ranks(2, "device_order"),
    on_ranks(2, "device_order", transport="mpi"),
    in_cpp("thread_tests", "test_device_collectives"),
    on_ranks(2, "collectives.matrix"),
    in_python("device/test_device_failures.py"),
    on_ranks(2, "device_graphs"),
]
# These set up what the core's tests lack: a driver that blocks, one hardware queue, and ranks that share a device.
LAUNCHES = [
    in_python("device/test_device_driver.py"),
    in_python("device/test_device_launch_order.py"),
    in_python("device/test_device_collectives.py::test_ranks_that_take_turns_on_a_device")._replace(
        checks_races=False  # That would take minutes, and does not see other processes.
    ),
]
KERNELS = [in_python("device/test_cuda.py")]


def checks_of(mutation: Mutation) -> list[Check]:
    if "meeting" in mutation.file:
        return [in_cpp("device_tests", "test_meeting"), on_ranks(2, "device_graphs"), *CORE]
    if mutation.file.endswith("runtime_cuda.cu"):  # Collectives allocate on streams of their own.
        return [in_python("device/test_streams_and_lifetimes.py::test_a_wait_for_a_stream_that_hangs_ends"), *CORE]
    if mutation.file == BOUNCE:
        return [*LAUNCHES, *CORE]
    return KERNELS if mutation.file.startswith("csrc/kernels") else [*CORE, *LAUNCHES]


def run(
    command: Sequence[str], folder: Path, env: dict[str, str] | None = None, timeout: float = 1800
) -> tuple[int, str]:
    """The exit status and what was printed; -1: it took too long, and was ended with all that it had started."""
    with subprocess.Popen(
        command,
        cwd=folder,
        env=env,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            said, _ = process.communicate(timeout=timeout)
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)
            said, _ = process.communicate()
            return -1, said
        return process.returncode, said


def copy_tree() -> None:
    """Files that are as they were keep their time, so that nothing is built again for them."""
    listed = subprocess.run(
        ["git", "ls-files", "-co", "--exclude-standard"], cwd=ROOT, check=True, capture_output=True, text=True
    )
    for name in listed.stdout.splitlines():
        source, copy = ROOT / name, COPY / name
        if not source.is_file() or (copy.is_file() and copy.read_bytes() == source.read_bytes()):
            continue
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(source, copy)


def configure() -> None:
    """As the Makefile does it; compiled for the host in half the time, and for one kind of GPU."""

    def cmake(name: str, **settings: str) -> None:
        # Modules need no new link when libpycoll.so changes.
        options = {"CMAKE_LINK_DEPENDS_NO_SHARED": "ON"} | {
            "CMAKE_MAKE_PROGRAM": str(BIN / "ninja"),
            "CMAKE_CXX_FLAGS_RELEASE": "-O1",
            "PYCOLL_MPI": "OFF",
        }
        flags = [f"-D{key}={value}" for key, value in (options | settings).items()]
        status, said = run(
            [shutil.which("cmake") or str(BIN / "cmake"), "-S", ".", "-B", f"build/{name}", "-G", "Ninja", *flags], COPY
        )
        if status:
            sys.exit(said)

    cmake("cpp", PYCOLL_TESTS="ON", PYCOLL_PYTHON="OFF", PYCOLL_CUDA="OFF")
    pybind11 = run([str(BIN / "python"), "-m", "pybind11", "--cmakedir"], COPY)[1].strip()
    core = str(BUILT / "libpycoll.so")
    architectures = "90-virtual"
    cmake(
        "cuda",
        PYCOLL_CUDA="ON",
        PYCOLL_CORE=core,
        pybind11_DIR=pybind11,
        PYTHON_EXECUTABLE=str(BIN / "python"),
        CMAKE_CUDA_ARCHITECTURES=architectures,
    )


def build(checks: list[Check]) -> str:
    """What the compiler says against it; empty if it is built."""
    targets = ["pycoll", *filter(None, (check.target for check in checks))]
    for folder, wanted in (("cpp", targets), ("cuda", ["cuda_module"])):
        status, said = run([str(BIN / "ninja"), "-j", str(os.cpu_count()), *wanted], COPY / "build" / folder)
        if status:
            return next((line for line in said.splitlines() if "error" in line), said[-200:])
    return ""


def environment() -> dict[str, str]:
    """The copy's libpycoll goes before the one that pycoll was installed with."""
    ours = cuda_stand_in.environment({"seed": 1, "patience": 20})
    paths = ours["PYTHONPATH"].replace(str(ROOT / "tests"), str(COPY / "tests"))
    more = {"PYTHONPATH": paths, "LD_PRELOAD": str(BUILT / "libpycoll.so"), "ON_DEVICE": "1", "PYCOLL_TEST_QUICK": "1"}
    return os.environ | ours | more


def reason_in(said: str) -> str:
    lines = [line.removeprefix("E ").strip() for line in said.splitlines()]  # pytest marks errors by an E
    for pattern in (r"cuda stand-in: (.*)", r"[\w.]*(?:Error|Failed|Timeout)\b.*", r".*(?:FAIL|fail).*", r".*\S.*"):
        if found := [match for line in lines if (match := re.fullmatch(pattern, line))]:
            return found[0][found[0].lastindex or 0]
    return "it ended without a word"


def failing(checks: list[Check]) -> str:
    """The first check that fails, and why; empty if none does."""
    for check in checks:
        env = environment() | {"PYCOLL_TRANSPORT": check.transport, "STAND_IN_RACES": str(int(check.checks_races))}
        if "pytest" in check.command:
            del env["PYTHONPATH"]  # it finds the stand-in itself, and some of its tests want none
        status, said = run(check.command, COPY / "tests", env, TIMEOUT)
        if status:
            return f"{check.name}: {'it never ends' if status == -1 else reason_in(said)}"
    return ""


def build_only(users: Sequence[str], file: Path, times: os.stat_result) -> None:
    """Of a header that most files include, only those that use what has changed; if they are known."""
    if users:
        os.utime(file, ns=(times.st_atime_ns, times.st_mtime_ns))
    for user in users:
        os.utime(COPY / user)


def outcome_of(mutation: Mutation) -> str:
    file = COPY / mutation.file
    text, times = file.read_text(), file.stat()
    if text.count(mutation.text) != 1:
        return f"STALE: the text is there {text.count(mutation.text)} times"
    try:
        file.write_text(text.replace(mutation.text, mutation.replacement))
        build_only(mutation.users, file, times)
        checks = checks_of(mutation)
        if error := build(checks):
            return f"STALE: {error}"
        return failing(checks) or "MISSED"
    finally:
        file.write_text(text)
        build_only(mutation.users, file, times)


def main(words: list[str]) -> int:
    chosen = [each for each in MUTATIONS if not words or any(word in each.file + each.text for word in words)]
    copy_tree()
    configure()
    print("without a mutation:", end=" ", flush=True)
    checks = list(dict.fromkeys(check for each in chosen for check in checks_of(each)))
    if wrong := build(checks) or failing(checks):
        print(wrong)
        return 1
    print("all tests pass")
    bad = 0
    for mutation in chosen:
        begun = time.monotonic()
        outcome = outcome_of(mutation)
        bad += outcome.startswith(("MISSED", "STALE"))
        place = mutation.file.removeprefix("csrc/")
        print(f"{place}: {mutation.what}\n    {outcome[:200]}  ({time.monotonic() - begun:.0f} s)", flush=True)
    print(f"{len(chosen)} mutations, {bad} missed or stale")
    return bad > 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
