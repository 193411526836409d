"""`pycoll run --hosts` names the host that lacks the folder, Python, pycoll or the script, or has another script."""

import re
import shlex
import sys
from pathlib import Path

import pytest
from support.commands import run

import pycoll
from pycoll.cli.run.preflight import source_of

FIRST, SECOND = "127.0.0.2", "127.0.0.3"
TRAIN = "import pycoll\npycoll.init().barrier()\nprint('trained')\n"
# Each host has a folder of its own in place of the launcher's. The file HOST.sed changes more of its command.
SSH = """
folder=$(dirname "$0")
exec sh -c "$(printf %s "$2" | sed -e "s|$folder/launcher|$folder/$1|" -f "$folder/$1.sed")"
"""


@pytest.fixture(autouse=True)
def _hosts(tmp_path, monkeypatch):
    (tmp_path / "ssh.sh").write_text(SSH)
    for name in ("launcher", FIRST, SECOND):
        (tmp_path / name / "model").mkdir(parents=True)
        (tmp_path / f"{name}.sed").touch()
        for file in ("train.py", "model/train.py"):
            (tmp_path / name / file).write_text(TRAIN)
    monkeypatch.chdir(tmp_path / "launcher")


def launch(*words):
    ssh = shlex.join(["sh", str(Path.cwd().with_name("ssh.sh"))])
    return run("-q", "--grace", "inf", "--ssh", ssh, "--hosts", f"{FIRST},{SECOND}", *words)


def complaint(*words, code=2):
    """What is said of the second host, and only of it. The first host's rank would wait for minutes."""
    done = launch(*words)
    (said,) = re.findall("pycoll run: host (.*?): (.*)", done.stderr)
    assert (done.returncode, said[0]) == (code, SECOND), done
    return said[1]


@pytest.mark.parametrize(
    ("change", "code", "words"),
    [
        ("s|^cd [^ ]*|&/nowhere|", 2, "launcher is missing or closed"),
        (f"s|{sys.executable}|/nowhere/python|g", 2, f"Python is missing at {sys.executable}"),
        ("s|-m pycoll.cli|-I -S &|", 1, f"pycoll {pycoll.__version__} in {sys.executable}"),
        ("s|--expected=[^,]*|--expected=0.0.1|", 2, f"has pycoll {pycoll.__version__}, and the launcher 0.0.1"),
        ("s|.*|exit 255|", 255, "the remote shell cannot connect"),
    ],
    ids=["folder", "python", "pycoll", "release", "connection"],
)
def test_the_host_that_lacks_something_is_named(change, code, words):
    Path(f"../{SECOND}.sed").write_text(change)
    assert words in complaint("train.py", code=code)


@pytest.mark.parametrize(("words", "name"), [("train.py", "train.py"), ("-m model.train", "module model.train")])
def test_a_script_that_is_missing(words, name):
    for file in Path(f"../{SECOND}").rglob("train.py"):
        file.unlink()
    assert complaint(*words.split()).startswith(f"{name} is missing")


@pytest.mark.parametrize("options", [[], ["--elastic", "1"]])
def test_a_script_that_differs_does_not_run(options):
    Path(f"../{SECOND}/train.py").write_text(f"open('ran', 'w')\n{TRAIN}")
    assert complaint(*options, "train.py").startswith("train.py differs")
    assert not Path(f"../{SECOND}/ran").exists()


def test_line_endings_may_differ():
    Path(f"../{SECOND}/train.py").write_bytes(TRAIN.replace("\n", "\r\n").encode())
    done = launch("train.py")
    assert (done.returncode, done.stdout.count("trained"), done.stderr) == (0, 2, ""), done


def test_hosts_are_compared_with_each_other_if_the_launcher_has_no_script():
    Path("train.py").unlink()
    assert launch("train.py").stdout.count("trained") == 2
    Path(f"../{SECOND}/train.py").write_text(f"{TRAIN}print('more')\n")
    assert complaint("train.py").startswith(f"the script differs from the copy on {FIRST}")
    Path(f"../{SECOND}/train.py").unlink()
    assert complaint("train.py") == "no such script: train.py"


@pytest.mark.parametrize(
    ("words", "file"),
    [
        ("python3.12 -u train.py other.py", "train.py"),
        ("-m train", "train.py"),
        ("-m model.train", "model/train.py"),
        ("/bin/python -m model", "model/__main__.py"),
        ("-m deep.tool", "lib/deep/tool.py"),
        ("-m model.nothing.train", ""),
        ("-m .train", ""),
        ("python -c train.py", ""),
        ("python", ""),
        ("cat train.py", ""),
    ],
)
def test_which_file_is_compared(words, file):
    Path("lib/deep").mkdir(parents=True)
    files = ["train.py", "other.py", "model/train.py", "model/__init__.py", "model/__main__.py", "lib/deep/tool.py"]
    for each in files:
        Path(each).write_text(f"raise SystemExit('{each} was imported')")
    checksums = {source_of([each], {}).checksum: each for each in files} | {0: ""}
    assert checksums[source_of(words.split(), {"PYTHONPATH": str(Path("lib").absolute())}).checksum] == file
