"""Derives a job's identity from a process's command line, ignoring the numbers that stand for its rank."""

import itertools
import os
import re
import sys
from pathlib import Path

_MOST_NUMBERS = 8  # numbers that are tried as the rank, in every combination
_PF_FORKNOEXEC = 0x40  # forked but did not exec, among the flags in /proc/PID/stat


def own() -> str:
    """Returns this process's command line without the numbers that follow the word "rank"."""
    return re.sub(r"(?i)(rank\W+)\d+", r"\1", " ".join(sys.argv))


def as_first(command: str, rank: int) -> list[str]:
    """Guesses rank 0's command line from this rank's `command`, and returns all candidates.

    Each number that equals the rank or the local rank may be the rank argument or a coincidence, so every combination
    of them is replaced by 0.
    """
    ranks = {str(rank), os.environ.get("LOCAL_RANK", "")} - {"0", ""}
    words = re.split(r"([0-9]+)", command)
    positions = [position for position, word in enumerate(words) if word.lstrip("0") in ranks][:_MOST_NUMBERS]
    choices = [[word] for word in words]
    for position in positions:
        choices[position].append("0" * len(words[position]) if words[position].startswith("0") else "0")
    return ["".join(each) for each in itertools.product(*choices)][1:]


def tells_rank(rank: int) -> bool:
    """Whether this process evidently gets its rank from its command line.

    That is so if exactly one number in the arguments equals `rank`, and neither an environment variable nor a parent
    process can have supplied the rank.
    """
    if re.findall(r"[0-9]+", " ".join(sys.argv[1:])).count(str(rank)) != 1:
        return False
    if "multiprocessing" in sys.modules and sys.modules["multiprocessing"].parent_process():
        return False
    try:
        flags = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[6])
        at_start = Path("/proc/self/environ").read_bytes()  # The program's own changes do not show there.
    except OSError:
        return False
    return not flags & _PF_FORKNOEXEC and not re.search(rb"(RANK|PROCID|INDEX|TASK_ID)=[0-9]", at_start)
