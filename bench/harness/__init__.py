"""What the benchmarks share. Importing this package also makes tools/hosts, examples and tests importable.

bench/gpu runs before anything is installed, and bench/apps.py times the import of pycoll. So no module here imports
pycoll when it is loaded, and those that bench/gpu uses need only the standard library.
"""

import sys
from pathlib import Path

BENCH = Path(__file__).resolve().parents[1]
ROOT = BENCH.parent

# tools/hosts comes first, because bench/hosts.py would hide its module of the same name.
sys.path[:] = [str(ROOT / "tools" / "hosts"), *sys.path, str(ROOT / "examples"), str(ROOT / "tests")]
