"""bench/harness: options, result files, alternating runs, targets, and processes that must not be left behind."""

import json
import math
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from harness import BENCH, document, hosts, launch
from harness.command import parser_with_json
from harness.processes import ProcessTree, forked
from harness.targets import Targets
from harness.turns import rotated, take_turns
from support.launch import check_command

pytestmark = pytest.mark.quick


def test_help_has_the_docstring_and_the_defaults():
    parser = parser_with_json("Title.\n\n    an example at 5 % loss")
    parser.add_argument("--loss", default="1%", help="loss")
    parser.add_argument("--seed", default=0, help="seed")
    parser.add_argument("--ranks", nargs="+", default=[4, 8], help="ranks")
    parser.add_argument("--quick", action="store_true", help="quick")
    text = parser.format_help()
    assert "\n    an example at 5 % loss" in text and text.count("default") == 3
    assert all(f"(default: {value})" in text for value in ("1%", "0", "4 8"))


def test_a_result_file_is_resumed_only_with_its_schema_and_settings(tmp_path):
    parser = parser_with_json("")
    parser.add_argument("--hosts", default=4)
    args = parser.parse_args(["--json", str(tmp_path / "new" / "a.json")])
    assert document.resume(args.json, "a/1", {}) == document.resume(None, "a/1", {}) == {}
    document.save(args.json, "a/1", settings=document.settings_of(args), runs=[1 / 3])
    found = document.resume(args.json, "a/1", {"hosts": 4})
    assert list(found) == ["schema", "environment", "settings", "runs"] and found["runs"] == [0.333333]
    stored = json.loads((BENCH / "results" / "survivors.json").read_text())
    assert found["environment"].keys() == stored["environment"].keys()
    with pytest.raises(ValueError, match="other settings"):
        document.resume(args.json, "a/1", {"hosts": 2})
    with pytest.raises(ValueError, match="schema a/1, expected a/2"):
        document.resume(args.json, "a/2", {"hosts": 4})


@pytest.mark.parametrize(("rotate", "expected"), [(False, [[3, 4, 5], [6, 7, 8]]), (True, [[3, 4, 5], [8, 6, 7]])])
def test_samples_keep_their_column_and_the_warmup_is_dropped(rotate, expected):
    clock = iter(range(9))
    assert take_turns("abc", 2, lambda _: next(clock), rotate=rotate, warmup=1).tolist() == expected


def test_rotation_wraps_around():
    assert rotated("abc", 4) == ["b", "c", "a"] and rotated([], 1) == []


@pytest.mark.parametrize(("value", "status"), [(1, 0), (2, 0), (0.9, 1), (2.1, 1), (math.nan, 1)])
def test_one_missed_target_decides_the_exit_status(value, status):
    targets = Targets()
    targets.check("ratio", value, least=1, most=2)
    targets.want("a later one", met=True)
    with pytest.raises(SystemExit) as ended:
        targets.exit()
    assert ended.value.code == status


def test_a_tree_ends_an_orphan_that_ignores_sigterm_and_spares_other_trees():
    orphan = ["setsid", "--fork", "sh", "-c", "trap '' TERM; echo $$; kill -STOP $$"]
    with ProcessTree(["sleep", "600"], {}) as other, ProcessTree(orphan, {}, stdout=subprocess.PIPE) as tree:
        program = Path(f"/proc/{int(tree.stdout.readline())}/exe")
        assert tree.status_within(60) == 0 and program.exists()
        tree.end(grace=0.05)
        assert not program.exists() and other.status_within(0) is None
    assert other.returncode == -signal.SIGTERM


def test_variables_are_inherited_set_and_removed(monkeypatch):
    for name in "ABC":
        monkeypatch.setenv(name, "old")
    with ProcessTree(["sh", "-c", "echo $A $B ${C-unset}"], {"B": "new", "C": None}, stdout=subprocess.PIPE) as shell:
        assert shell.stdout.read() == b"old new unset\n"


def test_forks_are_killed_after_an_error():
    with pytest.raises(KeyError), forked(2, lambda rank: time.sleep(600) if rank else sys.exit(3)) as ranks:
        ranks[0].join(60)
        raise KeyError
    assert [rank.exitcode for rank in ranks] == [3, -signal.SIGKILL]


@pytest.mark.skipif(bool(hosts.missing()), reason="needs network namespaces")
def test_each_host_runs_its_rank_until_a_failure_or_the_timeout():
    with hosts.Hosts(2) as two:
        ranks = hosts.as_ranks(two, [["sh", "-c", "echo $RANK/$WORLD_SIZE $MASTER_ADDR $(hostname)"]] * 2)
        output = hosts.output_of("echo", hosts.run_on_each(two, ranks, 60))
        assert output.splitlines() == [f"{rank}/2 {two.names[0]} {two.names[rank]}" for rank in range(2)]
        failed = hosts.run_on_each(two, [["sh", "-c", "echo why >&2; exit 3"], ["sleep", "30"]], 60)
        with pytest.raises(SystemExit, match="a rank failed: exit status 3, unfinished\nwhy"):
            hosts.output_of("a rank", failed)
        assert hosts.failure_of(hosts.run_on_each(two, [["sleep", "30"]], 0.05)) == "exit status unfinished"


def test_the_gpu_run_starts_without_installed_packages(tmp_path):
    check_command([sys.executable, "-IS", BENCH / "gpu", "--help"], cwd=tmp_path)
    imports = "import gpu.build, gpu.beliefs.__main__, harness.hosts"
    check_command(launch.python_command("-S", "-c", f"import harness; {imports}"), cwd=tmp_path)
