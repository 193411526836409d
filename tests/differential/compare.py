"""Judges a program's two results. Where Gloo refuses or is wrong, pycoll must agree with the plain reference."""

import re
from collections import Counter
from dataclasses import dataclass, field

from .differences import Difference
from .program import Program, Step
from .ranks import Broken, Result
from .runtime import Raised
from .tensors import Values

_WRONG_IN_GLOO = {"reduce": Difference.REDUCE, "layout": Difference.LAYOUT, "bool": Difference.BOOL}


@dataclass
class Verdict:
    faults: list[str] = field(default_factory=list)
    listed: set[Difference] = field(default_factory=set)
    output: str = ""


def compare(program: Program, gloo: Result, ours: Result) -> Verdict:
    for backend, result in ("Gloo", gloo), ("pycoll", ours):
        if isinstance(result, Broken):
            return Verdict([f"{backend} {result.how}"], output=result.output)
    if isinstance(ours, Raised):
        if "MismatchError" in ours.message and {"retyped", "pycoll"} <= program.steps[0].traits:
            return Verdict(listed={Difference.RETYPED})
        return Verdict([] if isinstance(gloo, Raised) else [f"only pycoll raises {ours.message}"])
    if isinstance(gloo, Raised):
        return _without_gloo(program, gloo, ours)
    verdict = Verdict()
    for rank, (wanted, came) in enumerate(zip(gloo, ours, strict=True)):
        for label in wanted | came:
            theirs, own = wanted.get(label), came.get(label)
            if theirs == own or (isinstance(theirs, Raised) and isinstance(own, Raised)):
                continue
            number = re.search(r"\d+", label)
            step = program.steps[int(number[0])] if number else None
            if step and (difference := _listed(step, rank, label, theirs, own)):
                verdict.listed.add(difference)
            else:
                verdict.faults.append(
                    f"{step.name if step else 'program'}, {label}, rank {rank}: Gloo {_both(theirs, own)}"
                )
    return verdict


def _listed(step: Step, rank: int, label: str, theirs, own) -> Difference | None:
    if isinstance(theirs, Raised) or (label.endswith(".completed") and own is True):
        return Difference.WORK
    # The dispatcher hands Gloo a copy of a conjugated or negated view, so Gloo never writes or returns the view.
    if "lazy" in step.traits and re.search(r"^v|\.(version|result|future)$", label) and not isinstance(own, Raised):
        return Difference.LAYOUT
    if label.endswith(".version") and own is False and "pycoll" in step.traits:
        return Difference.VERSIONS
    unanswered = own is False or isinstance(own, Raised)
    if unanswered and label.endswith((".source", ".result", ".completed")) and step.parts[rank].calls_operator:
        return Difference.OPERATOR
    if step.name == "monitored_barrier" and label.startswith("c") and own == []:
        return Difference.MONITORED
    if label.endswith(".profile") and any(name.startswith("pycoll:") for name in own):
        return Difference.PROFILE
    if step.name.startswith("all_gather") and re.search(r"^v|\.(result|future)$", label) and isinstance(own, list):
        return _regrouped(step, theirs, own)
    reference = step.parts[rank].reference.get(label)
    if reference and own == Values.of(reference()):
        return next((difference for trait, difference in _WRONG_IN_GLOO.items() if trait in step.traits), None)
    return None


def _regrouped(step: Step, theirs: list, own: list) -> Difference | None:
    """The same outputs may be listed in another way."""
    nested = bool(theirs) and isinstance(theirs[0], list)
    if nested and Counter(map(repr, own)) == Counter(repr(tensor) for tensors in theirs for tensor in tensors):
        return Difference.NESTED
    if step.name.startswith("all_gather_single") and (nested or "pycoll" in step.traits):
        first_blocks = theirs[0] if nested else theirs[:1]
        if own == [block._replace(shape=(block.shape[0] * len(theirs), *block.shape[1:])) for block in first_blocks]:
            return Difference.NESTED if nested else Difference.WHOLE
    return None


def _without_gloo(program: Program, refusal: Raised, ours: list[dict]) -> Verdict:
    verdict = Verdict(listed={Difference.REFUSED})
    for step in program.steps:
        if "invalid" in step.traits:
            return Verdict([f"only Gloo raises {refusal.message}"])
        for rank, part in step.parts.items():
            for label, reference in part.reference.items():
                if (wanted := Values.of(reference())) != (own := ours[rank][label]):
                    verdict.faults.append(f"{step.name}, {label}, rank {rank}: the reference {_both(wanted, own)}")
    return verdict


def _both(wanted, own) -> str:
    if isinstance(wanted, Values) and isinstance(own, Values) and wanted[:2] == own[:2]:
        byte = next(index for index, (a, b) in enumerate(zip(wanted.data, own.data, strict=True)) if a != b)
        first = byte // wanted.flat().itemsize
        wanted, own = (values.flat()[first : first + 8].tolist() for values in (wanted, own))
        return f"has {wanted} from element {first} on, pycoll {own}"
    return f"has {wanted!r:.300}, pycoll {own!r:.300}"
