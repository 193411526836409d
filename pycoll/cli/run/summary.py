"""Why a job has failed, in a line for each thing that ranks have said: the cause first, then what followed from it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import groupby

_FOLLOWING = ("PeerFailed", "Timeout", "PartitionLost")


def causes_first(ends: Mapping[int, str]) -> list[int]:
    """The ranks. ends: of each that failed, in the order seen, "KeyError: 'x'" or "was ended by SIGKILL"."""
    return sorted(ends, key=lambda rank: ends[rank].partition(":")[0] in _FOLLOWING)


def summary(ends: Mapping[int, str]) -> list[str]:
    """ "ranks 0-2: MismatchError: ...", each sentence once."""
    said: dict[str, list[int]] = {}
    for rank in causes_first(ends):
        said.setdefault(ends[rank], []).append(rank)
    return [f"rank{'s' * (len(ranks) > 1)} {_spans(ranks)}: {sentence}" for sentence, ranks in said.items()]


def _spans(ranks: Iterable[int]) -> str:
    runs = ([rank for _, rank in run] for _, run in groupby(enumerate(sorted(ranks)), lambda at: at[1] - at[0]))
    return ", ".join(f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs)
