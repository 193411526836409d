"""docs/reference/process.md lists all that changes in a running rank, and nothing else, and its switches work."""

import json
import os
import re
import subprocess
import sys
from fnmatch import fnmatchcase
from pathlib import Path

import pytest
from support.launch import check_command, run_command

from pycoll.runtime.control.sockets import free_port

ROOT = Path(__file__).parents[2]
OFF = {"PYCOLL_MONITOR": "0", "PYCOLL_MIGRATE": "0"}
pytestmark = pytest.mark.cold


def rows():
    """Yields the section, the name, the conditions and the switch of each name in the tables."""
    for section in (ROOT / "docs/reference/process.md").read_text().split("\n## "):
        for names, start, off in re.findall(r"^\| (`[^|]+)\|([^|]+)\|([^|]+)\|[^|]+\|$", section, re.MULTILINE):
            conditions = set(start.replace("`", "").strip().split(" and "))
            for name in re.findall(r"`(.+?)`", names):
                yield section.partition("\n")[0], name, conditions, off.strip(" `")


def changes_of_last_rank(folder, ranks, framework, settings):
    """No launcher starts the ranks, since MPI would make changes of its own."""
    env = {name: value for name, value in os.environ.items() if not name.startswith("PYCOLL_")} | settings
    env |= {"WORLD_SIZE": str(ranks), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    env |= {"PYCOLL_INTERFACE": "lo", "OMP_NUM_THREADS": "1"}
    line = [sys.executable, ROOT / "tests/workers/process_changes.py", folder, framework]
    processes = [subprocess.Popen(line, env=env | {"RANK": str(rank)}, cwd=folder) for rank in range(ranks)]
    assert [process.wait(300) for process in processes] == [0] * ranks
    return json.loads((folder / f"{ranks - 1}.json").read_text())


def check(folder, framework, settings, *of_init):
    """of_init: further conditions, which hold from init() on."""
    switches = {f"{name}={value}" for name, value in settings.items()}
    conditions = {framework, "pycoll_jax.pth"} if "PYCOLL_REPLACE_JAX" in settings else {framework}
    for stage, unlisted in changes_of_last_rank(folder, 2, framework, settings).items():
        conditions |= {stage, *of_init} if stage == "init()" else {stage}
        for section, pattern, needed, off in rows():
            if needed <= conditions and off not in switches:
                found = [each for each in unlisted if each[0] == section and fnmatchcase(each[1], pattern)]
                assert found, f"after {stage}, the process lacks {pattern}"
                unlisted.remove(found[0])
        # One communicator has made only blocking calls then. It has its thread if the other rank was late.
        if (stage == "init()" or "init_process_group()" in conditions) and ["Threads", "C++"] in unlisted:
            unlisted.remove(["Threads", "C++"])
        assert not unlisted, f"after {stage}, the page lacks {unlisted}"


@pytest.mark.parametrize(
    ("settings", "conditions"),
    [
        ({}, []),
        (OFF, []),
        (
            {"PYCOLL_TRANSPORT": "tcp", "PYCOLL_TIMELINE": "out.json", "PYCOLL_REPLACE_JAX": "1"},
            ["TCP", "PYCOLL_TIMELINE"],
        ),
        pytest.param({"PYCOLL_TEST_HOSTS": "2"}, ["TCP", "several hosts"], marks=pytest.mark.slow),
        pytest.param({"PYCOLL_TEST_HOSTS": "2"} | OFF, ["TCP", "several hosts"], marks=pytest.mark.slow),
    ],
)
def test_a_rank_is_as_the_page_says(tmp_path, settings, conditions):
    check(tmp_path, "numpy", settings, *conditions)


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{"PYCOLL_TIMELINE": "out.json"}, OFF])
def test_a_rank_with_torch_is_as_the_page_says(tmp_path, settings):
    pytest.importorskip("torch")
    check(tmp_path, "torch", settings, *settings)


@pytest.mark.slow
def test_torch_can_be_imported_without_pycoll():
    pytest.importorskip("torch")
    code = "import sys, torch; assert '_pycoll_startup.torch' not in sys.modules"
    code += "; import pycoll.torch; assert 'pycoll' in torch.distributed.Backend.backend_list"
    env = os.environ | {"TORCH_DEVICE_BACKEND_AUTOLOAD": "0"}
    check_command([sys.executable, "-c", code], 300, env=env)


def test_the_threads_and_exit_handlers_of_all_other_features_are_listed():
    files = [file.relative_to(ROOT) for file in ROOT.glob("pycoll/**/*.py")]
    sources = {".".join(f.with_suffix("").parts): (ROOT / f).read_text() for f in files if f.parts[1] != "cli"}
    handlers = {name for section, name, *_ in rows() if section == "Exit and fork" and name.startswith("pycoll")}
    assert handlers == {module for module, source in sources.items() if "atexit.register" in source}
    listed = {name for section, name, *_ in rows() if section == "Threads"} - {"C++", "*(serve_forever)"}
    started = re.findall(r'(?:start_thread\(\s*|Thread.*name(?:_prefix)?=)f?"(.+?)"', "".join(sources.values()))
    assert [name for name in started if not any(fnmatchcase(name, pattern) for pattern in listed)] == []
    assert [pattern for pattern in listed if not any(fnmatchcase(name, pattern) for name in started)] == []


@pytest.mark.parametrize(
    ("settings", "refusal"),
    [
        ({"PYCOLL_TIMELINE": "out.json"}, "PYCOLL_TIMELINE needs the monitor"),
        ({"PYCOLL_METRICS": "localhost:9500"}, "PYCOLL_METRICS needs the monitor"),
        ({"PYCOLL_SECURE": "1", "PYCOLL_SECRET": "of-the-tests-alone-" * 2}, "secure job needs the monitor"),
        ({"PYCOLL_MIGRATE": "never"}, "PYCOLL_MIGRATE is 'never'"),
    ],
)
def test_a_switch_that_cannot_be_followed_is_refused(settings, refusal):
    line, env = [sys.executable, "-c", "import pycoll; pycoll.init()"], os.environ | OFF | settings
    assert refusal in run_command(line, env=env).stderr
