"""The house's words are used in its names, and the check can fail."""

import subprocess
import sys
from pathlib import Path

import pytest
from support.launch import run_command

ROOT = Path(__file__).resolve().parents[2]


def check(root: Path) -> subprocess.CompletedProcess:
    return run_command([sys.executable, ROOT / "tools" / "check_words.py", root])


@pytest.mark.slow
def test_names_have_the_words_of_the_house():
    done = check(ROOT)
    assert done.returncode == 0, done.stdout


@pytest.mark.parametrize(
    ("file", "text", "said"),
    [
        ("pycoll/pool/worker.py", "def bury_rank(): ...", "bury_rank: instead of bury: mark_dead"),
        ("pycoll/optim/replica.py", "", "replica: instead of replica: model_averaging"),
        ("csrc/comm/call.h", "struct DoorBell {};", "DoorBell: instead of bell: wakeup"),
        ("csrc/comm/call.h", '// a bell\nconst char* x = "a bell";', None),
        ("csrc/kernels/cpu/vector.h", "int lane;", None),
    ],
)
def test_an_old_word_is_found_in_a_name(tmp_path, file, text, said):
    source = tmp_path / file
    source.parent.mkdir(parents=True)
    source.write_text(text + "\n")
    done = check(tmp_path)
    assert done.returncode == (said is not None)
    assert said is None or said in done.stdout
