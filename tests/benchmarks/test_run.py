"""bench/run.py lists the benchmarks and starts them."""

import re
import sys

import pytest
from harness import BENCH, ROOT
from run import MODULES, refusal
from support.launch import run_command

pytestmark = pytest.mark.quick
RUN = BENCH / "run.py"


def test_the_list_says_what_each_measures_without_installed_packages():
    done = run_command([sys.executable, "-S", RUN])
    assert re.findall(r"^  (\w+) +\S.*\.$", done.stdout, re.MULTILINE) == list(MODULES), done


def test_each_module_has_a_main():
    for module in MODULES.values():
        assert "\ndef main(" in (BENCH / f"{module.replace('.', '/')}.py").read_text(), module


def test_a_benchmark_gets_its_arguments_and_is_named_in_errors():
    done = run_command([sys.executable, RUN, "remeasure", "nothing"])
    assert done.returncode == 1 and re.fullmatch(r"bench/run.py remeasure: .* nothing has None\n", done.stderr)


def test_an_unknown_name_gets_the_near_ones():
    done = run_command([sys.executable, RUN, "ordinary.py"])
    assert done.returncode == 1
    assert done.stderr == "bench/run.py: there is no benchmark 'ordinary.py'; did you mean ordinary?\n"
    assert "lists them" in refusal("xyz")
    assert refusal("allreduce").endswith("python bench/allreduce.py")


def test_the_manual_and_the_makefiles_name_benchmarks_that_exist():
    patterns = "README.md", "Makefile", "docs/**/*.md", "bench/**/*.md", "tools/make/*.mk"
    text = "".join(file.read_text() for pattern in patterns for file in ROOT.glob(pattern))
    assert {"ordinary"} <= set(re.findall(r"bench/run\.py ([a-z][a-z0-9_]*)", text)) <= MODULES.keys()
