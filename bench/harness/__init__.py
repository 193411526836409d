"""What the benchmarks share. Importing this package also makes tools/hosts, examples and tests importable.

bench/gpu runs before anything is installed, and bench/run.py apps times the import of pycoll. So no module here imports
pycoll when it is loaded, and those that bench/gpu uses need only the standard library.
"""

import sys
from pathlib import Path

BENCH = Path(__file__).resolve().parents[1]
ROOT = BENCH.parent

# tools/hosts is first, since collectives/hosts.py would hide its module of the same name from the ranks beside it.
sys.path[:] = [str(ROOT / "tools" / "hosts"), *sys.path, str(ROOT / "examples"), str(ROOT / "tests")]
