"""bench/run.py apps: how rounds and runs become figures, and figures a status."""

import json

import pytest
from workloads import apps

GOOD = {
    "seconds": {"gloo": [2.0], "pycoll": [1.0], "barriers": [0.98], "fake": [0.96]},
    "peak_mib": {"gloo": 300, "pycoll": 309},
    "init_process_group": {"gloo": 0.01, "pycoll": 0.039},
    "new_group": {"gloo": 0.001, "pycoll": 0.0019},
}


@pytest.fixture
def missed(tmp_path, capsys):
    """The missed targets of runs that each differ from GOOD in some figures."""

    def show(runs, workload="ddp_step", failures=(), setting="shm"):
        where = {"setting": setting, "workload": workload, "difference": 0}
        document = {
            "schema": "pycoll-apps/1",
            "environment": dict.fromkeys(("machine", "cores", "time", "commit")),
            **{"versions": {}, "settings": {}, "skipped": [], "failures": failures},
            "results": [where | {name: good | run.get(name, {}) for name, good in GOOD.items()} for run in runs],
        }
        (tmp_path / "apps.json").write_text(json.dumps(document))
        with pytest.raises(SystemExit) as end:
            apps.main(["--show", str(tmp_path / "apps.json")])
        lines = [line for line in capsys.readouterr().out.splitlines() if line.startswith("MISSED")]
        assert end.value.code == bool(lines)
        return lines

    return show


@pytest.mark.parametrize(
    ("bad", "words"),
    [
        ({"seconds": {"gloo": [0.99]}}, "% more time than Gloo (ddp_step): 1.01"),
        ({"seconds": {"barriers": [0.96]}}, "barriers only (ddp_step): 4.17"),
        ({"seconds": {"fake": [0.94]}}, "nothing sent (geometric mean of 1): 6.38"),
        ({"peak_mib": {"pycoll": 311}}, "MiB above Gloo's (ddp_step): 11"),
        ({"init_process_group": {"pycoll": 0.041}}, "init_process_group over Gloo's: 4.1"),
        ({"new_group": {"pycoll": 0.0021}}, "new_group over Gloo's: 2.1"),
    ],
)
def test_the_median_run_decides(missed, bad, words):
    assert missed([bad, {}, {}]) == []
    [line] = missed([bad, {}, bad])
    assert words in line


def test_only_a_pipeline_is_allowed_a_bubble(missed):
    runs = [{"seconds": {"fake": [8 / 9]}}]
    assert missed(runs) and not missed(runs, "pipeline_step")


def test_fsdp_has_its_own_target_on_2x4(missed):
    runs = [{"seconds": {"gloo": [1.5]}}]
    assert missed(runs, "fsdp_bf16_step", setting="2x4") and not missed(runs, "ddp_step", setting="2x4")


def test_failures_and_empty_runs_miss(missed):
    assert missed([{}], failures=["a rank ended"]) == ["MISSED a rank ended"]
    assert missed([]) == ["MISSED nothing was measured"]
