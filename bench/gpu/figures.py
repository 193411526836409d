"""What a step says while it runs: a JSON line each, in the file that GPU_FIGURES names.

say(Figure("copy", 4300, "GB/s"))     a figure, as soon as it is there
judge(Belief("ipc", "...", "holds"))  what an experiment of gpu.beliefs saw
about(device="NVIDIA H200")           what the whole report begins with
leave_out("NCCL", "it is not there")  the step goes on without it
skip("no torch with CUDA")            this step ends here, and nothing is wrong
fail("3 of 80 tests failed: ...")     this step ends here, and why
"""

import json
import os
import sys
from dataclasses import asdict, dataclass
from typing import Any, NoReturn

FILE = "GPU_FIGURES"


@dataclass(frozen=True)
class Figure:
    """share: of what `of` names, as 0.93 of copy bandwidth. target: its name in targets.py."""

    what: str
    value: float
    unit: str
    share: float | None = None
    of: str = ""
    target: str = ""


@dataclass(frozen=True)
class Belief:
    """outcome: "holds"; "false", with what was `seen`; "not checked", and why; or "property", with the value that was
    seen and the `setting` by which the stand-in imitates it."""

    name: str
    says: str
    outcome: str
    seen: str = ""
    setting: str = ""


def judge(belief: Belief) -> None:
    _write("belief", asdict(belief))


def say(figure: Figure) -> None:
    _write("figure", asdict(figure))


def about(**facts: object) -> None:
    _write("about", facts)


def leave_out(what: str, why: str) -> None:
    _write("left_out", {what: why})


def skip(why: str) -> NoReturn:
    _write("skipped", why)
    sys.exit(0)


def fail(why: str) -> NoReturn:
    _write("failed", why)
    sys.exit(1)


def _write(kind: str, content: Any) -> None:
    line = json.dumps({kind: content})
    print(line, flush=True)
    if FILE in os.environ:
        with open(os.environ[FILE], "a") as file:
            file.write(line + "\n")


def parse(line: str) -> tuple[str, Any]:
    """The kind of a line and what it says. Raises ValueError if it is none of the above."""
    try:
        [(kind, content)] = json.loads(line).items()
        if kind == "figure":
            return kind, Figure(**content | {"value": float(content["value"])})
        if kind == "belief":
            return kind, Belief(**content)
        if isinstance(content, {"about": dict, "left_out": dict, "skipped": str, "failed": str}[kind]):
            return kind, content
    except AttributeError, KeyError, TypeError, ValueError:
        pass
    raise ValueError(f"it wrote what is no figure: {line[:80]!r}")
