#!/usr/bin/env python3
"""One word for one thing: names in the sources that use a word which this project has another one for.

Looks at names of files, classes, functions and variables, not at comments or texts. Prints one line for each and exits
with 1 if there is any. The words are those of docs/internals/architecture.md.
"""

import functools
import io
import re
import sys
import tokenize
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parent.parent


class Word(NamedTuple):
    old: str  # a part of a name: words of it in lower case, with _ between them
    new: str
    where: str = ""  # below this folder only; the word is free elsewhere


WORDS = [
    Word("together", "watchdog"),
    Word("told", "describe"),
    Word("during", "error_context"),
    Word("by_value", "fingerprint"),
    Word("parcel", "pickled message, alltoallv"),
    Word("parcels", "alltoallv"),
    Word("exchange", "rendezvous", "pycoll"),
    Word("replica", "model_averaging", "pycoll/optim"),
    Word("replicate", "broadcast", "pycoll"),
    Word("alike", "fingerprint, agreement"),
    Word("wrapped", "wrapper, inner", "pycoll/optim"),
    Word("collector", "bucket", "pycoll/optim"),
    Word("slot", "entry", "pycoll/optim"),
    Word("presence", "used parameters", "pycoll"),
    Word("desk", "dispatcher"),
    Word("gate", "staleness", "pycoll"),
    Word("view", "cache", "pycoll/parameter_server"),
    Word("loan", "staging"),
    Word("waiter", "completion"),
    Word("bury", "mark_dead"),
    Word("obey", "handle_request"),
    Word("pulse", "heartbeat"),
    Word("farewell", "leave"),
    Word("board", "control_block", "csrc"),
    Word("doing", "status"),
    Word("beside", "background, progress hook"),
    Word("bell", "wakeup"),
    Word("stage", "bounce buffer", "csrc/transport"),
    Word("stage", "bounce buffer", "csrc/algo"),
    Word("stage", "bounce buffer", "csrc/comm"),
    Word("claim", "allocate"),
    Word("meet", "barrier", "csrc"),
    Word("lane", "rail, traffic", "csrc/algo"),
    Word("lane", "rail, traffic", "csrc/comm"),
    Word("lane", "rail, traffic", "csrc/transport"),
    Word("lay_out", "counts"),
    Word("door", "argument checks"),
    Word("run_in_place", "zero_copy"),
    Word("run_algorithm", "dispatch"),
    Word("order_free", "shared_scale"),
    Word("strata", "stratified"),
    Word("amount", "sparsity"),
    Word("spool", "record_log"),
    Word("region", "arena", "csrc/records"),
    Word("everywhere", "intra_node"),
    Word("outer", "outer_optimizer", "pycoll/optim"),
    Word("settle", "warm_up, finish"),
    Word("explain", "report_mismatch", "csrc"),
    Word("mend", "fix"),
]
# Other libraries' names.
FREE = {"view", "exchange"}  # torch.Tensor.view, X25519PrivateKey.exchange
FREE |= {"replicate_process_group"}  # of FSDP2
CPP = {".h", ".cc", ".cu"}
# Comments, and texts of one line; a name cannot be in them.
NOT_CODE = re.compile(r'//[^\n]*|R"\((?:.|\n)*?\)"|"(?:[^"\\\n]|\\.)*"')


def names(source: Path) -> Iterator[tuple[int, str]]:
    """Line number and name of each name that a source has; its own file name is on line 0."""
    yield 0, source.stem
    text = source.read_text()
    if source.suffix in CPP:
        code = NOT_CODE.sub(lambda found: "\n" * found[0].count("\n"), text)
        for number, line in enumerate(code.splitlines(), 1):
            if not line.lstrip().startswith("#"):
                yield from ((number, name) for name in re.findall(r"[A-Za-z_]\w*", line))
    else:
        for token in tokenize.generate_tokens(io.StringIO(text).readline):
            if token.type == tokenize.NAME:
                yield token.start[0], token.string


@functools.cache
def old_words(name: str) -> list[Word]:
    """Those that are part of a name, as "in_place" is of run_in_place, runInPlace and RunInPlace."""
    parts = "_" + re.sub(r"(?<=[a-z0-9])(?=[A-Z])", "_", name).lower().strip("_") + "_"
    return [word for word in WORDS if f"_{word.old}_" in parts and f"_{word.new}_" not in parts]


def complaints(root: Path) -> list[str]:
    """One line for each name that has a word of the table, the first time that a file uses it."""
    lines = []
    for source in sorted(p for room in ("csrc", "pycoll") for p in (root / room).rglob("*")):
        path = source.relative_to(root).as_posix()
        if source.suffix not in {*CPP, ".py", ".pyi"}:
            continue
        seen = set(FREE)
        for number, name in names(source):
            for word in old_words(name):
                if path.startswith(word.where) and name not in seen:
                    seen.add(name)
                    lines.append(f"{path}:{number}: {name}: instead of {word.old}: {word.new}")
    return lines


def main() -> int:
    found = complaints(Path(sys.argv[1]) if len(sys.argv) > 1 else ROOT)
    print("\n".join(found) or "words: ok")
    return bool(found)


if __name__ == "__main__":
    sys.exit(main())
