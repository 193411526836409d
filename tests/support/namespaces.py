"""Hosts as network namespaces, from tools/hosts."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[2] / "tools" / "hosts"))

from forks import Forks
from hosts import LAUNCHER, Hosts, missing

__all__ = ["LAUNCHER", "Forks", "Hosts", "missing"]
