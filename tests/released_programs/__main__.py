"""Runs the examples, snippets and tests of public names of each release against today's build."""

from __future__ import annotations

import argparse
import fnmatch
import gc
import shutil
import sys
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from released import RELEASES

from . import HERE, ROOT, running
from .history import NoHistory
from .listing import Listing
from .preparation import Prepared, prepare

Results = list[tuple[str, dict[str, Any]]]  # Each with its release.


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m released_programs", description=__doc__)
    parser.add_argument("files", nargs="*", default=["*"], help="test files without test_ and .py, such as 'optim*'")
    parser.add_argument("--releases", nargs="+", choices=RELEASES, default=RELEASES)
    parser.add_argument("--resume", action="store_true", help="keep what has passed or differed as expected before")
    parser.add_argument("--jobs", type=int, default=3, help="files at a time (default: 3)")
    parser.add_argument("--work", type=Path, default=ROOT / "build" / "released", help="for releases and results")
    return parser.parse_args()


def outcome_of(release: str, result: dict[str, Any], differences: Listing) -> str:
    is_expected = result["outcome"] == "failed" and differences.find(release, result["test"])
    return "differ as listed" if is_expected else result["outcome"]


def report(results: Results, differences: Listing) -> int:
    """Prints what needs attention. Returns the exit code."""
    counts, outcomes = Counter(), defaultdict(set)
    for release, result in results:
        outcome = outcome_of(release, result, differences)
        if pattern := differences.find(release, result["test"]):
            outcomes[pattern].add(result["outcome"])
        if outcome == "failed":
            print(f"\nFAILED {release} {result['test']}", *result["text"].splitlines()[-30:], sep="\n    ")
        counts[outcome] += 1
    for pattern in (pattern for pattern, found in outcomes.items() if "passed" in found and "failed" not in found):
        print(f"differences.txt lists a test that no longer differs: {pattern}")
    print(", ".join(f"{count} {outcome}" for outcome, count in counts.most_common()) or "no test was run")
    return int(counts["failed"] > 0 or not counts)


def main() -> int:
    arguments, differences = parse(), Listing(HERE / "differences.txt")
    work = arguments.work.resolve()
    if not arguments.resume:
        shutil.rmtree(work / "results", ignore_errors=True)

    def places(file: Path) -> list[int]:
        """Of the arguments that name it. Files run in their order."""
        return [n for n, pattern in enumerate(arguments.files) if fnmatch.fnmatch(file.stem, f"test_{pattern}")]

    def run(prepared: Prepared, file: Path) -> Results:
        name = "-".join(file.relative_to(prepared.folder / "tests").with_suffix(".jsonl").parts)
        results = running.run(prepared, file, work / "results" / prepared.release / name, differences)
        counts = Counter(outcome_of(prepared.release, result, differences) for result in results)
        print(prepared.release, file.name, *(f"{count} {outcome}" for outcome, count in counts.items()), flush=True)
        return [(prepared.release, result) for result in results]

    runs = []
    with running.fork_servers(work):
        gc.disable()  # It would walk the syntax trees again and again.
        try:
            for prepared in prepare(work, arguments.releases, lambda file: bool(places(file))):
                reasons = (f"{count} {why or 'to run'}" for why, count in sorted(prepared.counts.items()))
                print(f"Test functions of {prepared.release}: {', '.join(reasons)}", flush=True)
                runs += [(prepared, file) for file in prepared.files]
        except NoHistory as error:
            sys.exit(f"released-test: {error}")
        runs.sort(key=lambda each: places(each[1])[0])
        # These take whatever appears in /dev/shm for their own leftovers, so nothing runs beside them.
        alone = [each for each in runs if "/dev/shm" in each[1].read_text()]
        with ThreadPoolExecutor(arguments.jobs) as pool:
            ended = list(pool.map(lambda each: run(*each), [each for each in runs if each not in alone]))
        ended += [run(*each) for each in alone]
        return report([result for results in ended for result in results], differences)


if __name__ == "__main__":
    sys.exit(main())
