"""Runs drawn programs over both backends, reports what differs, and goes on."""

import re
from collections import Counter
from collections.abc import Sequence
from contextlib import closing

import pycoll.torch  # noqa: F401 (Ranks are forked, and are thus spared the import.)

from .compare import Verdict, compare
from .differences import Difference
from .draw import SETTINGS, SIZES, draw_program, setting_of
from .program import Program, Setting
from .ranks import Broken, Job
from .runtime import Raised

_OWN_FRAMES = r"^$|File .*(multiprocessing/|differential/|threading.py|<frozen)"


class Campaign:
    def __init__(self, hang_seconds: float, *, verbose: bool = False) -> None:
        self.hang_seconds, self.verbose = hang_seconds, verbose
        self.count = self.refused = 0
        self.repeated: list[str] = []
        self.listed: Counter = Counter()
        self.failures: dict[str, list[str]] = {}  # It holds the names of programs by their kind of fault.

    def run(self, seed: int, indices: Sequence[int]) -> None:
        for size in SIZES:
            with closing(Job("gloo", size, "tcp")) as gloo:
                for setting in (setting for setting in SETTINGS if setting.size == size):
                    with closing(Job(setting.backend, size, setting.transport)) as ours:
                        for program in (draw_program(seed, i) for i in indices if setting_of(i) == setting):
                            self._record(program, self._judge(program, gloo, ours), setting)

    def _judge(self, program: Program, gloo: Job, ours: Job) -> Verdict:
        gloo.submit(program)
        ours.submit(program)
        came, wanted = ours.result(program, self.hang_seconds), gloo.result(program, min(self.hang_seconds, 5))
        if isinstance(wanted, Broken):  # A race in Gloo says nothing about pycoll, which gets no second try.
            self.repeated.append(program.name)
            gloo.submit(program)
            wanted = gloo.result(program, self.hang_seconds)
        self.refused += isinstance(wanted, Raised) and isinstance(came, Raised)
        return compare(program, wanted, came)

    def _record(self, program: Program, verdict: Verdict, setting: Setting) -> None:
        self.count += 1
        self.listed.update(verdict.listed)
        if not verdict.faults:
            if self.verbose:
                print(f"{program.name} agrees\n{program}")
            return
        kind = re.sub(r"(?<![a-z]\d)\d+(?!\d*d)", "N", verdict.faults[0].split(", rank ")[0])[:120]
        self.failures.setdefault(kind, []).append(program.name)
        where = f"{setting.size} ranks, {setting.transport}, {setting.backend}"
        print(f"--replay {program.name} ({where}): {verdict.faults[0]}", flush=True)
        if self.verbose or len(self.failures[kind]) == 1 or verdict.output:
            stacks = [line for line in verdict.output.splitlines() if not re.search(_OWN_FRAMES, line)]
            print(*(f"  {line}" for line in verdict.faults[1:6] + stacks[:200]), program, sep="\n", flush=True)

    def summary(self) -> str:
        lines = [f"{self.count} programs, {sum(map(len, self.failures.values()))} with differences that are not listed"]
        lines += [f"{len(names):7} {kind}: {' '.join(names[:3])}" for kind, names in sorted(self.failures.items())]
        lines += ["Programs with listed differences:"]
        lines += [f"{self.listed[each]:7} {each.phrase}: {each.reason}" for each in Difference]
        lines += [
            f"Both backends refused {self.refused}. Gloo needed a second try for {' '.join(self.repeated) or 'none'}."
        ]
        return "\n".join(lines)
