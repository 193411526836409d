"""Changes, swaps and cuts in an audit log, drawn by a seed: python -m faults.audit --help."""

import argparse
import bisect
import itertools
import random
import sys
import tempfile
from collections import Counter
from pathlib import Path

from pycoll.runtime.security.audit import AuditLog
from pycoll.runtime.security.audit_verification import Altered, verify
from pycoll.runtime.security.authority import Authority
from pycoll.runtime.security.credentials import Credentials

KINDS = ("change", "swap", "removal", "insertion", "cut", "cut at a line")


def write_log(path: Path, events: int, authority: Authority) -> None:
    log = AuditLog(path, Credentials.issued_by(authority, "admin"))
    for member in range(events):
        log.record("join", member=member)
    log.close()


def altered(data: bytes, starts: list[int], kind: str, draw: random.Random) -> tuple[bytes, int]:
    """The bytes, and the first line that differs, from 1. starts: of all lines, and the end."""
    at, line = draw.randrange(len(data)), draw.randrange(len(starts) - 2)
    begin, middle, end = starts[line : line + 3]
    if kind == "change":
        return data[:at] + bytes([data[at] ^ draw.randrange(1, 256)]) + data[at + 1 :], bisect.bisect(starts, at)
    if kind == "cut":
        return data[:at], bisect.bisect(starts, at)
    return {
        "swap": lambda: data[:begin] + data[middle:end] + data[begin:middle] + data[end:],
        "removal": lambda: data[:begin] + data[middle:],
        "insertion": lambda: data[:begin] + data[middle:end] + data[begin:],
        "cut at a line": lambda: data[:begin],
    }[kind](), line + 1


def outcomes(folder: Path, events: int, count: int, seed: int) -> Counter[str]:
    """How many were "found" at their line, "misplaced" or "missed". Copies have no head file, which is harder."""
    authority, log, copy = Authority.of_secret("of this log"), folder / "audit.jsonl", folder / "copy.jsonl"
    write_log(log, events, authority)
    copy.write_bytes(data := log.read_bytes())
    assert verify(copy, authority.certificate).events == events
    starts = [0, *itertools.accumulate(map(len, data.splitlines(keepends=True)))]
    found: Counter[str] = Counter()
    draw = random.Random(seed)
    for kind in itertools.islice(itertools.cycle(KINDS), count):
        changed, line = altered(data, starts, kind, draw)
        copy.write_bytes(changed)
        try:
            verify(copy, authority.certificate)
            found["missed"] += 1
        except Altered as error:  # Behind the last checkpoint that a cut has left, no line is trusted.
            found["found" if error.line == line or (kind.startswith("cut") and error.line < line) else "misplaced"] += 1
    return found


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    for name, default in (("events", 100_000), ("count", 300), ("seed", 0)):
        parser.add_argument(f"--{name}", type=int, default=default, help=f"({default})")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        found = outcomes(Path(folder), args.events, args.count, args.seed)
    print(f"{args.count} alterations of {args.events} events: {dict(found)}")
    return found["found"] != args.count


if __name__ == "__main__":
    sys.exit(main())
