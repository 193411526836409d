"""The log messages in which codec="auto" explains its choices."""

from .candidates import NONE, Choice, advice_for_local_steps, cost_of, local_gain
from .link_probe import LinkEstimate
from .step_model import Step


def cause_of(link: LinkEstimate | None, step: Step, choice: Choice) -> str:
    """Returns the part of a log message that says why codec="auto" has made this choice."""
    if link is None:
        return f"communication takes only {duration(step.sending)} of a step of {duration(step.seconds)}"
    if not link.is_slow:
        return "the network sends gradients about as fast as the processors can compress them"
    dense, shortest = step.predicted[NONE], min(step.predicted.values())
    if choice.error_reset:
        compute, averaged = duration(step.compute), duration(shortest)
        return f"a step computes for only {compute}, but takes at least {averaged} with averaged gradients"
    if choice.codec == NONE:
        best = duration(shortest)
        return f"a step takes about {duration(dense)} without compression, compared with at best {best} with a codec"
    chosen = duration(step.predicted.get(choice.codec, step.seconds))
    return f"a step takes about {chosen} with this codec, compared with {duration(dense)} without compression"


def explanation_of(choice: Choice) -> str:
    """Returns the part of a log message that says what the codec sends, or "" if its name makes that clear."""
    family, _, bits = choice.codec.partition(":")
    sends = {"elias": "quantized gradients", "lowrank": "low-rank factors of the gradients"}.get(family)
    return f"; {choice.codec} sends {sends}, at {bits} bits per element" if sends else ""


def suggestion_of(link: LinkEstimate, step: Step, choice: Choice, elements: int, hosts: int) -> str:
    """Returns a suggestion of local steps if they would reach a loss clearly sooner than `choice`, else ""."""
    # In an all-reduce, a host sends 2 (P - 1) / P times the array.
    bit_seconds = elements * link.seconds["elias:2"] / (2 * 2 * (hosts - 1) / hosts)
    if not (gain := local_gain(cost_of(choice.codec, step.seconds, step.extra_steps), step.compute, bit_seconds)):
        return ""
    waits = f"a step of {duration(step.seconds)} waits {duration(step.seconds - step.compute)} for the network"
    return f"with {choice}, {waits}; {advice_for_local_steps(gain)}"


def duration(seconds: float) -> str:
    if seconds >= 10:
        return f"{seconds:.0f} s"
    return f"{1e3 * seconds:.{0 if seconds >= 0.01 else 1}f} ms"
