"""One rank on each GPU for `pycoll doctor`: gpu_rank.py REPORT DEVICE... uses each way between them for the first time.

Rank 0 writes JSON to REPORT after each: {"direct" (whether the setting allows them), "peers", "nccl"}, the last two
with the warning of a failed trial, or "". There is no "nccl" where it cannot be tried.
"""

import json
import logging
import sys
from contextlib import suppress
from pathlib import Path
from typing import Literal

from ... import _core
from ...base.logger import log
from ...comm import init
from ...errors import InvalidArgument

TIMEOUT = 50


class Warnings(logging.Handler):
    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.last = ""

    def emit(self, record: logging.LogRecord) -> None:
        self.last = record.getMessage()


def main(report: Path, devices: list[str]) -> None:
    comm = init(timeout=TIMEOUT, transport="shm")
    warnings = Warnings()
    log.setLevel(logging.WARNING)
    log.addHandler(warnings)
    x = comm.empty(1024, device=f"cuda:{devices[comm.rank]}")
    facts: dict[str, object] = {"direct": _core.allows_direct()}

    def try_way(name: str, algo: Literal["direct", "nccl"]) -> None:
        comm.allreduce(x, algo=algo, wait=False).synchronize()
        facts[name], warnings.last = warnings.last, ""
        if comm.rank == 0:
            report.write_text(json.dumps(facts))

    try_way("peers", "direct")
    with suppress(InvalidArgument):  # There is no NCCL, or only one GPU.
        try_way("nccl", "nccl")


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
