"""Starts rank.py once a rank with what torch's store needs: "python -m collectives.contest.start RANKS LIBRARY"."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from harness.launch import ONE_THREAD, free_port, rank_variables


def main() -> int:
    ranks, library = int(sys.argv[1]), sys.argv[2]
    port = free_port()
    script = str(Path(__file__).with_name("rank.py"))
    children = [
        subprocess.Popen(
            [sys.executable, script, library], env=os.environ | ONE_THREAD | rank_variables(rank, ranks, port)
        )
        for rank in range(ranks)
    ]
    return max(abs(child.wait()) for child in children)


if __name__ == "__main__":
    sys.exit(main())
