"""Why a job has failed, in a line for each thing that ranks have said: the cause first, then what followed from it."""

from collections.abc import Mapping

from ...base.logger import named_ranks
from ...runtime.monitor.failures import FOLLOWING


def causes_first(ends: Mapping[int, str]) -> list[int]:
    """The ranks. ends: of each that failed, in the order seen, "KeyError: 'x'" or "was ended by SIGKILL"."""
    return sorted(ends, key=lambda rank: ends[rank].partition(":")[0] in FOLLOWING)


def summary(ends: Mapping[int, str]) -> list[str]:
    """ "ranks 0-2: MismatchError: ...", each sentence once."""
    said: dict[str, list[int]] = {}
    for rank in causes_first(ends):
        said.setdefault(ends[rank], []).append(rank)
    return [f"{named_ranks(ranks)}: {_said_of(ranks, sentence)}" for sentence, ranks in said.items()]


def _said_of(ranks: list[int], sentence: str) -> str:
    return f"were {sentence.removeprefix('was ')}" if len(ranks) > 1 and sentence.startswith("was ") else sentence
