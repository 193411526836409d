"""Runs drawn programs over both backends, reports what differs, and goes on."""

import re
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from multiprocessing import get_context
from unittest import mock

import pycoll.torch  # noqa: F401 (Ranks are forked, and are thus spared the import.)

from .compare import Verdict, compare
from .differences import Difference
from .draw import SETTINGS, SIZES, draw_program, setting_of
from .events import compare as event_compare
from .events import draw as event_draw
from .events import ranks as event_ranks
from .program import Program, Setting
from .ranks import Broken, Job, end_with_parent
from .runtime import Raised

_OWN_FRAMES = r"^$|File .*(multiprocessing/|concurrent/futures/|differential/|threading.py|<frozen)"


class Campaign:
    def __init__(self, hang_seconds: float, *, verbose: bool = False) -> None:
        self.hang_seconds, self.verbose = hang_seconds, verbose
        self.count = self.refused = 0
        self.repeated: list[str] = []
        self.listed: Counter = Counter()
        self.scenes: Counter = Counter()
        self.failures: dict[str, list[str]] = {}  # It holds the names of programs by their kind of fault.

    def run(self, seed: int, indices: Sequence[int]) -> None:
        for size in SIZES:
            with closing(Job("gloo", size, "tcp")) as gloo:
                for setting in (setting for setting in SETTINGS if setting.size == size):
                    with closing(Job(setting.backend, size, setting.transport)) as ours:
                        for program in (draw_program(seed, i) for i in indices if setting_of(i) == setting):
                            self._record(program, self._judge(program, gloo, ours), setting)

    def run_events(self, seed: int, indices: Sequence[int], workers: int) -> None:
        """These programs spend much of their time waiting, so several settings run at once."""
        shares = {setting: [i for i in indices if setting_of(i) == setting] for setting in SETTINGS}
        # The workers' own forks end as whole programs do, and need the exit handlers that multiprocessing would drop.
        with mock.patch("atexit._clear"), ProcessPoolExecutor(workers, get_context("fork"), end_with_parent) as pool:
            parts = [
                pool.submit(Campaign(self.hang_seconds, verbose=self.verbose)._run_events, seed, share, setting)
                for setting, share in sorted(shares.items(), reverse=True)
                if share
            ]
            for part in parts:
                self._add(part.result())

    def _run_events(self, seed: int, indices: list[int], setting: Setting) -> Campaign:
        gloo = event_ranks.Job("gloo", setting.size, "tcp")
        with closing(gloo), closing(event_ranks.Job(setting.backend, setting.size, setting.transport)) as ours:
            for program in (event_draw.draw_program(seed, index) for index in indices):
                gloo.submit(program)
                ours.submit(program)
                came, wanted = ours.result(program, self.hang_seconds), gloo.result(program, min(self.hang_seconds, 10))
                for _ in range(3):  # Gloo can abort at exit, if one of its threads still frees a tensor.
                    if isinstance(wanted, Broken):
                        self.repeated.append(f"{program.name} ({wanted.how[:40]})")
                        gloo.submit(program)
                        wanted = gloo.result(program, self.hang_seconds)
                self.scenes.update(set(program.scenes))
                self._record(program, event_compare.compare(setting.backend, wanted, came), setting)
        return self

    def _add(self, part: Campaign) -> None:
        self.count += part.count
        self.repeated += part.repeated
        self.listed += part.listed
        self.scenes += part.scenes
        for kind, names in part.failures.items():
            self.failures.setdefault(kind, []).extend(names)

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
        if self.scenes:
            lines += ["Programs by scene: " + ", ".join(f"{name} {n}" for name, n in self.scenes.most_common())]
        lines += ["Programs with listed differences:"]
        lines += [f"{self.listed[each]:7} {each.phrase}: {each.reason}" for each in Difference]
        lines += [
            f"Both backends refused {self.refused}. Gloo needed a second try for {' '.join(self.repeated) or 'none'}."
        ]
        return "\n".join(lines)
