"""A pytest plugin that decides what `make test` runs, and what each stage of CI adds. README.md has the table."""

from collections import defaultdict

import pytest
from changes import ALL_STAGES, SOURCES

# `make test` runs all unmarked tests of these files, and the quick ones of all others. A gradient takes this path.
MAIN_PATH = ("torch_backend/*", "local_steps/*", "torch_internals/*", "gradients/*", "state/*", "codec/*", "comm/*")
# In depth, these run a case of each of their test functions, even of the slow ones.
CORE = (*MAIN_PATH, "device/*", "optim/*", "messages/*", "probes/*", "test_mpi_*")
NOT_IN_CI = {"test_transformers.py::test_the_example_fine_tunes_distilgpt2": "It downloads a pretrained model."}
# These files, and tests that are marked `gpu`, run only with the stage "mock".
ON_THE_MOCK = ("device/*", "test_gpu_*")


def pytest_addoption(parser):
    parser.addoption("--stages", help="run only what `make test` runs, and these stages of tests/changes.py: A,B")


def has(item, *markers):
    return any(mark.name in markers for mark in item.iter_markers())


def is_in(item, patterns):
    return any(map(item.path.match, patterns))


def function_of(item):
    return item.nodeid.partition("[")[0]


def parameter_of(item, name):
    return item.callspec.params.get(name) if hasattr(item, "callspec") else None


def subject_of(item):
    """A test function, or a function in tests/workers/ that it runs."""
    return function_of(item), parameter_of(item, "start") and parameter_of(item, "case")


def stages_of(item):
    """The stages that run an extended test. Call it before mark_file(), to see only the test's own markers."""
    stages = {item.path.parent.as_posix().rpartition("/tests/")[2]}
    if is_in(item, CORE) or has(item, "extended"):
        stages.add("core")
    return stages


def needs_mock(item):
    return has(item, "gpu") or is_in(item, ON_THE_MOCK)


def mark_file(items):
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
        if not is_in(item, MAIN_PATH) and not has(item, "quick"):
            item.add_marker(pytest.mark.extended)
    # In depth, a case of each subject of the core runs, and a test of each other file.
    groups, is_core = defaultdict(list), is_in(items[0], CORE)
    for item in items:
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


def is_chosen(item, its_stages, chosen):
    if has(item, "campaign") or (needs_mock(item) and "mock" not in chosen):
        return False
    return bool(its_stages & chosen) if has(item, "extended") else not has(item, "slow")


@pytest.hookimpl(tryfirst=True)  # before "-m" chooses
def pytest_collection_modifyitems(config, items):
    """The core and files that have slow tests come first: several run at a time, and the last ones should be short."""
    stages = {item: stages_of(item) for item in items}
    files, order = defaultdict(list), {}
    for item in items:
        files[item.path].append(item)
    for path, tests in files.items():
        is_core = is_in(tests[0], CORE)
        order[path] = not is_core, not any(has(test, "slow", "sweep", "campaign") for test in tests)
        mark_file(tests)
        if is_core and config.option.stages is not None and (unlisted := left_out(tests) - NOT_IN_CI.keys()):
            raise pytest.UsageError(
                f"CI runs no case of {', '.join(sorted(unlisted))}: see NOT_IN_CI in tests/tiers.py"
            )
    items.sort(key=lambda item: order[item.path])
    if config.option.stages is not None:
        chosen = set(config.option.stages.split(",")) - {""}
        if unknown := chosen - {*ALL_STAGES, *SOURCES}:
            raise pytest.UsageError(f"tests/changes.py has no stage {', '.join(sorted(unknown))}")
        runs = {item: is_chosen(item, stages[item], chosen) for item in items}
        config.hook.pytest_deselected(items=[item for item in items if not runs[item]])
        items[:] = [item for item in items if runs[item]]
