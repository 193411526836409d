"""The program that `pycoll doctor` runs on each GPU to test peer-to-peer access and NCCL: gpu_rank.py REPORT DEVICE...

After each test, rank 0 writes JSON to REPORT. "direct" says whether the settings allow direct GPU transfers. "peers"
and "nccl" have the warning of a failed test, or "". "nccl" is missing where it cannot be tested.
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

    def try_algorithm(name: str, algo: Literal["direct", "nccl"]) -> None:
        comm.allreduce(x, algo=algo, wait=False).synchronize()
        facts[name], warnings.last = warnings.last, ""
        if comm.rank == 0:
            report.write_text(json.dumps(facts))

    try_algorithm("peers", "direct")
    with suppress(InvalidArgument):  # There is no NCCL, or only one GPU.
        try_algorithm("nccl", "nccl")


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
