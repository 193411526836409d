"""Summarizes why a job has failed, with a line for each distinct error: the cause first, then its consequences."""

from collections.abc import Mapping

from ...base.logger import named_ranks
from ...runtime.monitor.failures import FOLLOWING


def causes_first(ends: Mapping[int, str]) -> list[int]:
    """Returns the failed ranks, ordered so that ranks whose error is only a consequence of another failure come last.

    ends: how each rank failed, in the order seen, such as "KeyError: 'x'" or "was ended by SIGKILL".
    """
    return sorted(ends, key=lambda rank: ends[rank].partition(":")[0] in FOLLOWING)


def summary(ends: Mapping[int, str]) -> list[str]:
    """Returns a line for each distinct error, such as "ranks 0-2: MismatchError: ..."."""
    ranks_by_error: dict[str, list[int]] = {}
    for rank in causes_first(ends):
        ranks_by_error.setdefault(ends[rank], []).append(rank)
    return [f"{named_ranks(ranks)}: {_pluralized(ranks, sentence)}" for sentence, ranks in ranks_by_error.items()]


def _pluralized(ranks: list[int], sentence: str) -> str:
    return f"were {sentence.removeprefix('was ')}" if len(ranks) > 1 and sentence.startswith("was ") else sentence
