"""A pytest plugin that adds the markers which decide what `make test` and CI run. README.md has their table."""

from collections import defaultdict
from fnmatch import fnmatch

import pytest
from changes import changed_files, new_tests
from released import RELEASES

CORE = ("codec/*", "comm/*", "device/*", "optim/*", "torch_backend/*", "test_mpi_*")
CORE += ("messages/*", "probes/*", "torch_internals/*", "gradients/*", "state/*")
# CI runs a case of each of the core's test functions, except of these.
NOT_IN_CI = {"test_transformers.py::test_the_example_fine_tunes_distilgpt2": "It downloads a pretrained model."}
# Any other folder of tests runs in depth after a change of itself, of the package of its name, or of these paths.
SOURCES = {
    "base": (
        "tests/released*",
        "pycoll/errors.py",
        "pycoll/codec/*",
        "csrc/codec/*",
        "pycoll/training/gradients/*saved*",
        "pycoll/training/state/*",
    ),
    "benchmarks": ("bench/*.py",),
    "runtime/bootstrap": (
        "pycoll/runtime/environment/*",
        "pycoll/runtime/control/*",
        "pycoll/*probe.py",
        "pycoll/comm/world.py",
    ),
    "cli": ("csrc/predict/*",),
    "documentation": ("README.md", "docs/*", "examples/*"),
    "elastic": ("pycoll/training/gradients/*saved*", "pycoll/training/state/*"),
    "jax_tests": ("pycoll/jax/*", "_pycoll_startup/*", "csrc/bind/*jax*"),
    "keras_tests": ("pycoll/keras/*", "pycoll/training/gradients/*"),
    "mapreduce": ("csrc/records/*",),
    "runtime/membership": (
        "csrc/membership/*",
        "csrc/liveness/*",
        "pycoll/comm/continuing.py",
        "pycoll/optim/*recovery.py",
    ),
    "systems": tuple(f"pycoll/{name}/*" for name in ("federated", "gossip", "mapreduce", "parameter_server", "pool")),
    "tools": ("tools/*", "cmake/*", "Makefile"),
    "runtime/monitor": ("csrc/trace/*", "pycoll/trace.py"),
    "transport": ("csrc/transport/*", "csrc/liveness/*"),
}


def pytest_addoption(parser):
    parser.addoption("--base", help="run more tests of the files and systems that have changed since this commit")


def has_changed(folder, files):
    patterns = (f"tests/{folder}/*", f"pycoll/{folder}/*", *SOURCES.get(folder, ()))
    return any(fnmatch(file, pattern) for file in files for pattern in patterns)


def has(item, *markers):
    return any(mark.name in markers for mark in item.iter_markers())


def function_of(item):
    return item.nodeid.partition("[")[0]


def parameter_of(item, name):
    return item.callspec.params.get(name) if hasattr(item, "callspec") else None


def subject_of(item):
    """A test function, or a function in tests/workers/ that it runs."""
    return function_of(item), parameter_of(item, "start") and parameter_of(item, "case")


def mark_file(items, new, *, is_core, is_changed):
    """new: the functions that `make test` runs even outside the core."""
    swept = set()
    for item in items:
        if has(item, "campaign") or function_of(item) in swept:
            item.add_marker(pytest.mark.slow)
        elif has(item, "sweep") and not has(item, "slow"):
            swept.add(function_of(item))
    cheap = [item for item in items if not has(item, "slow", "extended")]
    if cheap and not any(has(item, "quick") for item in cheap):
        cheap[0].add_marker(pytest.mark.quick)
    for item in cheap:
        if not is_core and not has(item, "quick") and function_of(item) not in new:
            item.add_marker(pytest.mark.extended if is_changed else pytest.mark.slow)
    # CI runs a case of each subject of the core, and a test of each file of a system that has changed.
    groups = defaultdict(list)
    for item in items if is_core or is_changed else ():
        groups[subject_of(item) if is_core else None].append(item)
    for group in groups.values():
        regular = [item for item in group if not has(item, "campaign")]
        if regular and all(has(item, "slow") and not has(item, "extended") for item in regular):
            # Ranks run all cases of their start, so each of those is to report.
            start = parameter_of(regular[0], "start")
            for item in [item for item in items if parameter_of(item, "start") is start] if start else regular[:1]:
                item.add_marker(pytest.mark.extended)


def left_out(items):
    """The names of the test functions that have only campaigns."""
    in_ci = {function_of(item) for item in items if not has(item, "campaign")}
    return {function_of(item).rpartition("/")[2] for item in items if function_of(item) not in in_ci}


@pytest.hookimpl(tryfirst=True)  # before "-m" chooses
def pytest_collection_modifyitems(config, items):
    """The core and files that have slow tests come first: several run at a time, and the last ones should be short."""
    changed = changed_files(config.rootpath, config.option.base) if config.option.base else []
    # An edit may have given any function of its file new cases.
    new = {function_of(item) for item in items if item.nodeid.partition("::")[0] in changed}
    new |= new_tests(config.rootpath, RELEASES[-2]) or set()
    files, order = defaultdict(list), {}
    for item in items:
        files[item.path].append(item)
    for path, tests in files.items():
        is_core = any(map(path.match, CORE))
        order[path] = not is_core, not any(has(test, "slow", "sweep", "campaign") for test in tests)
        folder = path.parent.as_posix().rpartition("/tests/")[2]
        mark_file(tests, new, is_core=is_core, is_changed=has_changed(folder, changed))
        if is_core and config.option.base and (unlisted := left_out(tests) - NOT_IN_CI.keys()):
            raise pytest.UsageError(
                f"CI runs no case of {', '.join(sorted(unlisted))}: see NOT_IN_CI in tests/tiers.py"
            )
    items.sort(key=lambda item: order[item.path])


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """Names the new tests that a marker, a skip or their file's name has kept from running."""
    if not config.option.base or config.option.collectonly:
        return
    new = new_tests(config.rootpath, RELEASES[-1])
    if new is None:
        terminalreporter.line("Not run: any new tests outside the core, since only a git checkout shows which are new.")
        return
    outcomes = ("passed", "failed", "error", "xfailed", "xpassed")
    ran = {function_of(report) for outcome in outcomes for report in terminalreporter.stats.get(outcome, ())}
    if missed := sorted(new - ran):  # `make test` shows only the first line.
        terminalreporter.line(f"Not run: {len(missed)} of the {len(new)} new test functions, which the log lists.")
        terminalreporter.line("\n".join(f"  {test}" for test in missed))
