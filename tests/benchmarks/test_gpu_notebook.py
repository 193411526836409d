"""The notebook's cells fetch the sources, run `make gpu` on the stand-in, and leave its report."""

import json
import os
import shlex
import shutil
import sys
import tempfile
import zipfile
from pathlib import Path

import cuda_stand_in
import pytest
from gpu.report import STAND_IN
from support.launch import check_command

ROOT = Path(__file__).resolve().parents[2]
CELLS = json.loads((ROOT / "bench" / "gpu" / "notebook.ipynb").read_text())["cells"]
SETTINGS, FETCH, MAKE, REPORT = ("".join(cell["source"]) for cell in CELLS if cell["cell_type"] == "code")
WITHOUT_A_BUILD = f"--stand-in --python {shlex.quote(sys.executable)}"
needs_stand_in = pytest.mark.skipif(bool(cuda_stand_in.why_not()), reason=cuda_stand_in.why_not())


@pytest.fixture(autouse=True)
def machine(tmp_path, monkeypatch):
    """The notebook's folder is empty, and nothing is inherited from other tests or from the make that runs them."""
    (tmp_path / "my files").mkdir()
    monkeypatch.chdir(tmp_path / "my files")
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    for name in [name for name in os.environ if name.startswith(("STAND_IN_", "MAKE", "GIT_"))]:
        monkeypatch.delenv(name)


@pytest.fixture(scope="module")
def sources(tmp_path_factory) -> Path:
    """What `make gpu` reads if it does not build."""
    folder = tmp_path_factory.mktemp("sources") / "pycoll-main"
    for part in ("tools/make", "bench/gpu", "bench/harness", "tests/cuda_stand_in", "tests/support", "tools/hosts"):
        shutil.copytree(ROOT / part, folder / part, ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(ROOT / "Makefile", folder)
    return folder


def fetched(**settings: str) -> dict:
    """The notebook's variables after its first two cells."""
    variables = {}
    exec(SETTINGS, variables)
    assert settings.keys() <= variables.keys()
    variables |= settings
    exec(FETCH, variables)
    return variables


def run_all(**settings: str) -> tuple[int, dict, list[str]]:
    """make's exit status, the report, and the names in its archive. This checkout's stand-in replaces the build."""
    variables = fetched(**settings)
    (variables["checkout"] / "build").mkdir()
    (variables["checkout"] / "build" / "cuda_stand_in").symlink_to(cuda_stand_in.BUILT)
    exec(MAKE, variables)
    exec(REPORT, variables)
    with zipfile.ZipFile("pycoll-gpu-report.zip") as archive:
        (name,) = (name for name in archive.namelist() if name.endswith("-gpu.json"))
        assert STAND_IN in archive.read(name.replace(".json", ".md")).decode()
        return variables["status"], json.loads(archive.read(name)), archive.namelist()


@needs_stand_in
def test_an_uploaded_archive_gives_a_report_on_two_t4s(sources, monkeypatch):
    monkeypatch.setenv("STAND_IN_CAPABILITY", "75")
    monkeypatch.setenv("STAND_IN_DEVICES", "2")
    shutil.make_archive("pycoll", "gztar", sources)
    status, report, names = run_all(OPTIONS=f"{WITHOUT_A_BUILD} --steps device")
    assert [(each["step"], each["state"]) for each in report["steps"]] == [("device", "done")]
    assert (status, report["environment"]["devices"], report["settings"]["seconds"]) == (0, 2, 7200)
    assert "logs/device.log" in names
    assert fetched()["checkout"].exists()  # The report is not taken for a second upload.


@needs_stand_in
def test_a_run_that_fails_leaves_its_report(sources):
    status, report, _ = run_all(SOURCE=str(sources), OPTIONS="--stand-in --python false --steps device")
    assert status and [each["state"] for each in report["steps"]] == ["failed"]


def test_a_branch_of_a_git_url_is_fetched(sources, tmp_path):
    git = ["git", f"--git-dir={tmp_path / 'remote.git'}", f"--work-tree={sources}", "-c", "user.name=A"]
    git += ["-c", "user.email=a@example.invalid", "-c", "commit.gpgsign=false"]
    for words in ("init -b main", "commit --allow-empty -m empty", "switch -c gpu", "add .", "commit -m all"):
        check_command([*git, *words.split()], cwd=sources)
    url = (tmp_path / "remote.git").as_uri()
    assert (fetched(SOURCE=url)["checkout"] / "Makefile").exists()
    with pytest.raises(ValueError, match="lacks pycoll's bench/gpu"):
        fetched(SOURCE=url, BRANCH="main")


@pytest.mark.quick
def test_an_archive_may_have_a_top_folder(sources):
    archive = shutil.make_archive("download", "zip", sources.parent, sources.name)
    assert (fetched(SOURCE=archive)["checkout"] / "Makefile").exists()


@pytest.mark.parametrize(("source", "why"), [("", "one upload was wanted"), ("./missing.zip", "is no file")])
def test_a_missing_source_is_named(source, why):
    with pytest.raises(ValueError, match=why):
        fetched(SOURCE=source)


@pytest.mark.campaign
@needs_stand_in
def test_all_steps_on_two_t4s_without_peer_access(monkeypatch):
    for name, value in {"CAPABILITY": "75", "DEVICES": "2", "NO_PEER": "1"}.items():
        monkeypatch.setenv(f"STAND_IN_{name}", value)
    status, report, _ = run_all(SOURCE=str(ROOT), OPTIONS=WITHOUT_A_BUILD)
    assert {each["step"] for each in report["steps"] if each["state"] != "done"} == {"memcheck", "racecheck"}, report
    assert status == 0 and "two-shot" not in {each["target"] for each in report["results"]}  # That is for one GPU.
