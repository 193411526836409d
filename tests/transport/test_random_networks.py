"""One network of `make networks`, without its rule on speed."""

import sys
from pathlib import Path

import pytest
from support.launch import run_command
from support.namespaces import missing


@pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")
@pytest.mark.slow
def test_a_drawn_network():
    pytest.importorskip("torch")
    line = [sys.executable, "-m", "faults.links", "--first", "1", "--count", "1", "--within", "inf"]
    done = run_command(line, 600, cwd=Path(__file__).parents[1])
    assert done.returncode == 0 and "0 of 1 networks broke a rule" in done.stdout, done
