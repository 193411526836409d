"""pytest as a step: how many tests of each file passed, as soon as the file is done, and which failed."""

import os
import sys
from collections import Counter

import pytest
from harness import ROOT

from .figures import Figure, fail, leave_out, say

OPTIONS = ("--rootdir", str(ROOT), "-p", "no:cacheprovider", "-p", "pytest_timeout")


class Counts:
    """A plugin of pytest."""

    def __init__(self) -> None:
        self.passed: Counter[str] = Counter()
        self.failed: list[str] = []
        self.skipped: dict[str, str] = {}  # why, to a test that was
        self._file = ""

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        file = report.nodeid.partition("::")[0]
        if file != self._file:
            self.say_file()
            self._file = file
        if report.failed:
            self.failed.append(report.nodeid)
        elif report.skipped:
            self.skipped.setdefault(
                str(report.longrepr[2]) if isinstance(report.longrepr, tuple) else "", report.nodeid
            )
        elif report.when == "call":
            self.passed[file] += 1

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self.failed.append(report.nodeid)

    def say_file(self) -> None:
        if self.passed[self._file]:
            say(Figure(self._file, self.passed[self._file], "tests passed"))


def main(words: list[str]) -> None:
    counts = Counts()
    os.environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"  # the machine's Python may have any
    code = pytest.main([*OPTIONS, *words], [counts])
    counts.say_file()
    for why, test in counts.skipped.items():
        leave_out(f"{test} and its like", why.removeprefix("Skipped: "))
    passed = sum(counts.passed.values())
    if counts.failed:
        fail(f"{len(counts.failed)} of {passed + len(counts.failed)} tests failed, the first: {counts.failed[0]}")
    if not passed:
        fail(f"no test ran: {next(iter(counts.skipped), 'there is none')}")
    if code:
        fail(f"pytest ended with {code!r}")


if __name__ == "__main__":
    main(sys.argv[1:])
