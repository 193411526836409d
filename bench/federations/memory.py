"""The peak memory of a server that may have several processes and temporary files."""

import os
import re
import stat
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path


class PeakMemory:
    """`peaks` has the largest sum of the processes' RSS, and the largest with their unlinked files added."""

    def __init__(self) -> None:
        self.peaks = {"peak MiB": 0.0, "with spooled files": 0.0}

    def sample(self, pids: Iterable[int]) -> None:
        resident = spooled = highest = 0
        for pid in pids:
            with suppress(OSError, KeyError):  # The process has exited.
                status = dict(re.findall(r"(\w+):\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text()))
                resident += int(status["VmRSS"]) << 10
                highest = max(highest, int(status["VmHWM"]) << 10)  # It covers the time between samples.
                spooled += _unlinked_bytes(pid)
        for name, nbytes in zip(self.peaks, (resident, resident + spooled), strict=True):
            self.peaks[name] = max(self.peaks[name], max(nbytes, highest) / 2**20)


def _unlinked_bytes(pid: int) -> int:
    sizes = {}
    with os.scandir(f"/proc/{pid}/fd") as descriptors:
        for descriptor in descriptors:
            with suppress(OSError):  # It was closed meanwhile.
                file = descriptor.stat()
                if stat.S_ISREG(file.st_mode) and not file.st_nlink:
                    sizes[file.st_dev, file.st_ino] = file.st_size
    return sum(sizes.values())
