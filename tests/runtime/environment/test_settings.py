"""Settings from the environment: what is declared, read and documented is the same, and others are warned of."""

import os
import re
import sys
from pathlib import Path

from support.launch import check_command

from pycoll.runtime.environment.settings import FROM_COMMAND, NAMES

ROOT = Path(__file__).parents[3]


def found(folder, endings, pattern):
    """What the pattern's group matches in sources below a folder, but for where names are declared."""
    sources = [path for path in (ROOT / folder).rglob("*") if path.suffix in endings and path.name != "settings.py"]
    return {name for path in sources for name in re.findall(pattern, path.read_text())}


def test_what_is_read_is_declared():
    in_core = found("csrc", (".cc", ".h"), r'"(PYCOLL_[A-Z_]+)"')
    in_python = found("pycoll", (".py", ".sh"), r"\b(PYCOLL_[A-Z_]*[A-Z])\b(?!=pypi)")  # That is advice for a build.
    assert in_core | in_python <= {*NAMES, *FROM_COMMAND}
    # What nobody reads elsewhere is read in settings.py itself, or where the job's key is made.
    readers = "".join(
        (ROOT / "pycoll/runtime/environment" / name).read_text() for name in ("settings.py", "job_key.py")
    )
    readers += (ROOT / "pycoll/runtime/security/certificates.py").read_text()  # It may not import environment/.
    own = set(re.findall(r'\w\("(PYCOLL_[A-Z_]+[A-Z])"', readers))
    assert {*NAMES, *FROM_COMMAND} == in_core | own | {name for name in in_python if name in FROM_COMMAND}


def test_the_table_has_all_names():
    text = (ROOT / "docs/settings.md").read_text()
    assert sorted(re.findall(r"^\| `(PYCOLL_[A-Z_]+)` \|", text, re.MULTILINE)) == sorted(NAMES)


def test_unknown_names_are_warned_of_once():
    program = "import pycoll; pycoll.init(); pycoll.init()"
    env = os.environ | {"PYCOLL_TIMOUT": "5", "PYCOLL_LOGS": "info", "PYCOLL_TEST_ANY": "1"}
    run = check_command([sys.executable, "-c", program], env=env)
    assert [line.partition(" WARNING: ")[2] for line in run.stderr.splitlines()] == [
        "init: the environment has settings that pycoll does not know: PYCOLL_LOGS (the nearest is PYCOLL_LOG), "
        "PYCOLL_TIMOUT (the nearest is PYCOLL_TIMEOUT)"
    ]
