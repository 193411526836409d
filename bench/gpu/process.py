"""One step as a process of its own, which may hang, crash or write nonsense."""

from __future__ import annotations

import os
import signal
import subprocess
import tempfile
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from .figures import FILE, parse
from .report import Outcome

ROOT = Path(__file__).resolve().parents[2]
MARK = "GPU_STEP"  # in the environment of all processes of a step: ranks have sessions of their own
LOOK = 0.1  # seconds between two looks at what it has said
GRACE = 2.0  # seconds between asking processes to end and killing them
GONE = 10.0  # seconds after which one that is killed and not gone, as a driver may hold it, is left


def run(
    outcome: Outcome,
    command: Sequence[str],
    variables: Mapping[str, str],
    seconds: float,
    log: Path,
    heard: Callable[[dict[str, object]], None],
) -> None:
    """Runs it for so many seconds at most; `outcome` has what it says as soon as it does, `log` what it prints.

    heard: called with each change, and with facts that the step has found out about the machine.
    """
    mark, begin = uuid.uuid4().hex, time.monotonic()
    with tempfile.NamedTemporaryFile("r", prefix="pycoll-gpu-") as said, log.open("wb") as printed:
        environment = {**os.environ, **variables, FILE: said.name, MARK: mark}
        process = subprocess.Popen(
            command,
            cwd=ROOT,  # wherever the run was started
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=printed,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        rest = ""
        try:
            while True:
                ended = process.poll() is not None  # asked before the last look
                *lines, rest = (rest + said.read()).split("\n")
                for line in lines:
                    _take(outcome, line, heard)
                if ended or time.monotonic() > begin + seconds:
                    break
                time.sleep(LOOK)
        finally:  # also when the whole run is interrupted
            end(mark)
            process.poll()
    outcome.seconds = round(time.monotonic() - begin, 1)
    if outcome.state != "running":
        return
    if rest:
        outcome.state, outcome.why = "failed", f"it stopped in the middle of a line: {rest[:80]!r}"
    elif not ended:
        outcome.state, outcome.why = "failed", f"it was not done after {seconds:.0f} s"
    elif process.returncode:
        outcome.state, outcome.why = "failed", f"{_ending(process.returncode)}: {_last_words(log)}"
    else:
        outcome.state = "done"


def _take(outcome: Outcome, line: str, heard: Callable[[dict[str, object]], None]) -> None:
    try:
        kind, content = parse(line)
    except ValueError as error:
        kind, content = "failed", str(error)
    if kind == "figure":
        outcome.figures.append(content)
    elif kind == "belief":
        outcome.beliefs.append(content)
    elif kind == "left_out":
        outcome.left_out |= content
    elif kind != "about":
        outcome.state, outcome.why = kind, content
    heard(content if kind == "about" else {})


def end(mark: str) -> None:
    """Ends what is left of the processes that carry the mark, and only those."""
    begin = time.monotonic()
    while (left := marked(mark)) and (waited := time.monotonic() - begin) < GONE:
        how = signal.SIGTERM if waited < GRACE else signal.SIGKILL
        for pid in left:
            try:
                os.kill(pid, how)
            except ProcessLookupError:
                continue
        time.sleep(LOOK)


def marked(mark: str) -> list[int]:
    """Processes whose environment has the mark and that still run."""
    wanted, found = f"{MARK}={mark}".encode(), []
    for path in Path("/proc").glob("[0-9]*"):
        try:
            if wanted in (path / "environ").read_bytes().split(b"\0"):
                found.append(int(path.name))
        except OSError:
            continue  # it has gone, or belongs to somebody else
    return found


def _ending(code: int) -> str:
    return f"it died of {signal.Signals(-code).name}" if code < 0 else f"it returned {code}"


def _last_words(log: Path) -> str:
    """The last line of what it printed that names an error, else the last one."""
    lines = [line.strip() for line in log.read_text(errors="replace").splitlines() if any(map(str.isalpha, line))]
    errors = [line for line in lines if "error" in line.lower()]
    return (errors[-1:] or lines[-1:] or ["it printed nothing"])[0][:300]
