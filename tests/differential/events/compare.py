"""Judges the notes of a program's two runs. How its ranks ended is judged while they run."""

from ..compare import Verdict
from ..differences import Difference
from ..ranks import Broken
from .ranks import Result
from .runtime import PEAK, RAISES

_MORE_MEBIBYTES = 64


def compare(backend: str, gloo: Result, ours: Result) -> Verdict:
    for name, result in ("Gloo", gloo), ("pycoll", ours):
        if isinstance(result, Broken):
            return Verdict([f"{name} {result.how}"], output=result.output)
    verdict = Verdict()
    for rank, (wanted, came) in enumerate(zip(gloo, ours, strict=True)):
        for label in wanted | came:
            theirs, own = wanted.get(label, "no note"), came.get(label, "no note")
            if theirs == own or (label == PEAK and "no note" not in (theirs, own) and own <= theirs + _MORE_MEBIBYTES):
                continue
            if ".unmatched send" in label and (theirs, own) == (RAISES, True):
                verdict.listed.add(Difference.BUFFERED)
            elif ".between survivors" in label and own == RAISES and backend == "pycoll":
                verdict.listed.add(Difference.LOST_PEER)
            else:
                verdict.faults.append(f"{label}, rank {rank}: Gloo has {theirs}, pycoll {own}")
    return verdict
