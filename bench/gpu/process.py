"""One step as a process of its own, which may hang, crash or write nonsense."""

import signal
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from harness import ROOT
from harness.processes import ProcessTree

from .figures import FILE, parse
from .report import Outcome

LOOK = 0.1  # seconds between two looks at what it has said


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
    begin = time.monotonic()
    with tempfile.NamedTemporaryFile("r", prefix="pycoll-gpu-") as said, log.open("wb") as printed:
        variables, rest = {**variables, FILE: said.name}, ""
        options = {"cwd": ROOT, "stdout": printed, "stderr": printed, "start_new_session": True}
        with ProcessTree(command, variables, **options) as process:
            while True:
                ended = process.poll() is not None  # asked before the last look
                *lines, rest = (rest + said.read()).split("\n")
                for line in lines:
                    _take(outcome, line, heard)
                if ended or time.monotonic() > begin + seconds:
                    break
                time.sleep(LOOK)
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


def _ending(code: int) -> str:
    return f"it died of {signal.Signals(-code).name}" if code < 0 else f"it returned {code}"


def _last_words(log: Path) -> str:
    """The last line of what it printed that names an error, else the last one."""
    lines = [line.strip() for line in log.read_text(errors="replace").splitlines() if any(map(str.isalpha, line))]
    errors = [line for line in lines if "error" in line.lower()]
    return (errors[-1:] or lines[-1:] or ["it printed nothing"])[0][:300]
