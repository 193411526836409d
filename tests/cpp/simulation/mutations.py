"""Plants one mistake at a time in a copy of the state machines, and checks that the simulator finds it.

    python tests/cpp/simulation/mutations.py [WORD ...]

Words select mistakes by name. The exit code is 1 if one goes unnoticed.
"""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

HERE = Path(__file__).resolve().parent
SOURCE = HERE.parents[2] / "csrc"
BATCH, MOST_SEEDS = 500, 20_000


class Mistake(NamedTuple):
    name: str
    file: str
    edits: dict[str, str]
    violations: set[str]


DETECTOR, RECONNECT = "liveness/detector.cc", "liveness/reconnect.cc"
PROOF = "event.at_own_address && peer.has(SocketStatus::closed)"
MISTAKES = [
    # The first three are the rules of release 479b7b6.
    Mistake(
        "a refusal after a reset proves a death",
        DETECTOR,
        {PROOF: "event.at_own_address && peer.control >= SocketStatus::reset"},
        {"split brain", "needless end"},
    ),
    Mistake(
        "a refused first dial proves a death", DETECTOR, {PROOF: f"(!peer.health.reached || {PROOF})"}, {"false death"}
    ),
    Mistake(
        "only retransmissions show a stall, and only of their own socket",
        RECONNECT,
        {"event.probes > 0": "false", "if (was_forgotten &&": "if (false &&"},
        {"stall"},
    ),
    Mistake(
        "a proxy's FIN proves a death",
        DETECTOR,
        {PROOF: f"(peer.has(SocketStatus::proxy_closed) || {PROOF})"},
        {"split brain"},
    ),
    Mistake("the sentinel is ignored", DETECTOR, {PROOF: "peer.control == SocketStatus::closed"}, {"late detection"}),
    Mistake("reported deaths are ignored", DETECTOR, {"event.rank == rank_ ||": "true ||"}, {"late detection"}),
    Mistake(
        "a suspected peer gets no pings by TCP",
        DETECTOR,
        {"now - peer.pinged_by_tcp >= timers::kHeartbeat": "false"},
        {"stall"},
    ),
    Mistake(
        "nobody asks a peer to dial back",
        RECONNECT,
        {"actions_.push_back({Action::Kind::request_dial, id});": ""},
        {"stall"},
    ),
    Mistake(
        "a suspicion fails a wait at once",
        "liveness/group_view.cc",
        {"seen.health.silence >= timeout() &&": ""},
        {"needless end"},
    ),
    Mistake(
        "an unreachable rank counts as dead",
        "liveness/group_view.cc",
        {"|| health.has_ended()": "|| health.is_lost()"},
        {"split brain"},
    ),
]


def mutated(mistake):
    text = (SOURCE / mistake.file).read_text()
    for old, new in mistake.edits.items():
        assert text.count(old) == 1, f"{mistake.file} has {old!r} {text.count(old)} times, wanted once"
        text = text.replace(old, new)
    return text


def compiler(*arguments, text=""):
    command = [os.environ.get("CXX", "c++"), "-std=c++20", "-O1", "-w", "-pthread", f"-I{SOURCE}", *arguments]
    subprocess.run(command, input=text, text=True, check=True)


def compile_text(text, target):
    compiler("-xc++", "-c", "-", "-o", target, text=text)


def seeds_to_find(program, wanted):
    """None if some of the violations stay away."""
    for first in range(1, MOST_SEEDS, BATCH):
        said = subprocess.run([program, "--first", str(first), "--seeds", str(BATCH)], capture_output=True, text=True)
        if not (wanted := wanted - set(re.findall(r"^FOUND (.*):", said.stdout, re.MULTILINE))):
            return first + BATCH - 1
    return None


def main():
    chosen = [each for each in MISTAKES if any(word in each.name for word in sys.argv[1:] or [""])]
    if not chosen:
        sys.exit(__doc__)
    files = [*HERE.glob("*.cc"), *SOURCE.glob("liveness/*.cc"), *SOURCE.glob("membership/*.cc")]
    changing = {SOURCE / each.file for each in chosen}
    fixed = [file for file in files if file not in changing and file.stem not in ("mailbox", "membership")]
    missed = False
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        compile_text("".join(f'#include "{file}"\n' for file in fixed), folder / "fixed.o")
        objects = {file: folder / f"{file.stem}.o" for file in changing}
        for file, target in objects.items():
            compile_text(file.read_text(), target)
        for mistake in chosen:
            compile_text(mutated(mistake), folder / "mutant.o")
            linked = objects | {SOURCE / mistake.file: folder / "mutant.o"}
            compiler(folder / "fixed.o", *linked.values(), "-o", folder / "simulate")
            seeds = seeds_to_find(folder / "simulate", mistake.violations)
            found = f"{' and '.join(sorted(mistake.violations))} within {seeds} seeds" if seeds else "NOT FOUND"
            print(f"{mistake.name}: {found}", flush=True)
            missed |= not seeds
    sys.exit(missed)


if __name__ == "__main__":
    main()
