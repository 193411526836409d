"""The log messages in which codec="auto" explains its choices."""

from .candidates import NONE, Choice, delay_gain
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


def advice_to_delay(step: Step) -> str:
    """Returns a suggestion to use delay=1 if that would reach a loss clearly sooner, else ""."""
    if not (gain := delay_gain(step.seconds, step.compute, step.exchange, step.delay_steps)):
        return ""
    return (
        f'under codec="auto", a step of {duration(step.seconds)} still waits {duration(step.seconds - step.compute)} '
        f'for the network; consider DistributedOptimizer(..., codec="auto", delay=1), which averages during the next '
        f"step, and should reach a loss about {gain:.1f} times as fast (see docs/reference/optimizers.md)"
    )


def duration(seconds: float) -> str:
    if seconds >= 10:
        return f"{seconds:.0f} s"
    return f"{1e3 * seconds:.{0 if seconds >= 0.01 else 1}f} ms"
