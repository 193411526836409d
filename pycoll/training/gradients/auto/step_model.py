"""Predicts the step with each codec by replaying real ones, and chooses by that."""

from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import NamedTuple

from ....codec import most_bytes
from ....codec.parse import named
from ....comm.channel import Channel
from ....comm.encoding import encoders_of
from ..fragments import FRAGMENTS, codec_of_fragment
from .candidates import EXTRA_STEPS, NONE, RESETTING, Choice, best_of, cost_of, extra_steps_on
from .link_probe import LinkEstimate, Workload, reduced
from .step_timer import StepTime

_MOST_SLOWER = 2.0  # A bucket that takes still longer than the probe is taken to have waited for a straggler.

# These are about error reset.
_RESET_EXTRA_STEPS = 0.2  # It needs about so many more steps on the training suite.
_SWAP_SECONDS = 5e-9  # It takes about so long for each element on a CPU.
_OVERLAP = 0.5  # Its exchange may take this share of a step.
_MARGIN = 1.4  # A milder codec must also suit a link that is so much slower, or noise would cause flapping.


class Step(NamedTuple):
    """The seconds of the latest steps: of a usual one, of the fastest, without waiting, and in collectives.

    outside: before the first bucket and after the last collective, where no codec matters.
    predicted: of a usual step with each codec. It is empty unless a probe has found a slow link.
    extra_steps: the share of further steps that each codec costs the optimizer.
    """

    seconds: float
    fastest: float
    compute: float
    sending: float
    outside: float
    predicted: Mapping[str, float]
    extra_steps: Mapping[str, float] = EXTRA_STEPS


def shared_step(
    comm: Channel, work: Workload, steps: Sequence[StepTime], link: LinkEstimate | None, of: Choice
) -> Step:
    """The same on all ranks. Collective. of: the choice under which the steps ran."""
    # The longest step may have allocated, or have paused for an evaluation.
    usual = sorted(steps, key=lambda step: step.seconds)[: max(len(steps) - 1, 1)] or [StepTime(0.0, 0.0, [])]
    sending = [max(sum(bucket.seconds or 0 for bucket in step.buckets), step.waited) for step in usual]
    seconds, waited = fmean(step.seconds for step in usual), fmean(step.waited for step in usual)
    own = [seconds, usual[0].seconds, seconds - (fmean(sending) if work.blocks else waited), -fmean(sending)]
    own.append(seconds - waited - fmean(step.buckets[-1].ready if step.buckets else 0 for step in usual))
    own.append(work.has_muon)  # A rank without inputs has never stepped its optimizer.
    codecs = list(link.seconds) if link and link.is_slow else []
    if link:
        own += [fmean(replay(step, link, work, of, codec) for step in usual) for codec in codecs]
    # The slowest rank sets the pace, and it is the one that waits for the link alone.
    seconds, fastest, compute, least, outside, has_muon, *predicted = reduced(comm, work.across, own, "max").tolist()
    extra_steps = extra_steps_on(encoders_of(comm), has_muon=bool(has_muon))
    return Step(seconds, fastest, compute, -least, outside, dict(zip(codecs, predicted, strict=True)), extra_steps)


def unseen_step(comm: Channel, work: Workload, link: LinkEstimate, compute: float) -> Step:
    """Bounds for a step that computes for at most so many seconds. The same on all ranks. Collective.

    They favour dense gradients: those overlap all of the computation, and a codec's overlap none of it.
    """
    compute = float(reduced(comm, work.across, [compute], "max")[0])
    sending = {codec: sum(work.sizes) * each for codec, each in link.seconds.items()}
    dense = max(compute, sending[NONE])
    predicted = {codec: compute + link.latency + each for codec, each in sending.items()} | {NONE: dense}
    extra_steps = extra_steps_on(encoders_of(comm))
    return Step(dense, dense, compute, sending[NONE], compute, predicted if link.is_slow else {}, extra_steps)


def replay(step: StepTime, link: LinkEstimate, work: Workload, of: Choice, codec: str) -> float:
    """The seconds that a step, which ran under the choice `of`, would have taken with `codec`."""
    if of.error_reset:  # It has no buckets, so none is known to overlap the backward pass.
        return step.seconds - step.waited + link.latency + sum(work.sizes) * link.seconds[codec]
    return step.seconds + _end(step, link, work, of.codec, codec) - _end(step, link, work, of.codec, of.codec)


def _end(step: StepTime, link: LinkEstimate, work: Workload, present: str, codec: str) -> float:
    """When the last collective would end. They share the link, and what they compute delays the later gradients."""
    ready = done = delay = 0.0
    more_latency = link.latency * ((codec != NONE) - (present != NONE))
    for bucket in step.buckets:
        before, after = (bucket.elements * link.seconds[each] for each in (present, codec))
        took = link.latency + before if bucket.seconds is None else bucket.seconds
        # Dense buckets may share the link with other traffic, or travel by the script's own, slower backend.
        factor = min(max((took - link.latency) / before, 1), _MOST_SLOWER) if present == NONE and before else 1
        changed = took + factor * (after - before) + bucket.splits * more_latency
        takes = took if codec == present else max(changed, after)
        ready = max(ready, bucket.ready + delay)
        # A bucket that is queued behind another one spends its latency meanwhile.
        busy = max(takes - link.latency * (1 + bucket.splits), min(after, takes)) if work.overlaps else takes
        done = max(done + busy, ready + max(takes, busy + link.latency * work.overlaps))
        delay += takes - took if work.blocks else bucket.elements * (link.processor[codec] - link.processor[present])
    return done


def choose(link: LinkEstimate | None, step: Step, work: Workload, present: Choice) -> Choice:
    """A pure function of numbers that all ranks share, so that all decide alike. link: None if no codec could pay."""
    must_reset = work.is_compiled and present.error_reset  # Error reset cannot end within a compiled step.
    if link is None or not link.is_slow:
        return RESETTING[0] if must_reset else Choice(NONE)
    best = best_of(step.predicted, step.extra_steps)
    swaps = 0.0 if work.is_cuda or present.error_reset else _SWAP_SECONDS * sum(work.sizes)
    resetting = (step.compute + swaps) * (2 if work.is_compiled else 1 + _RESET_EXTRA_STEPS)
    if not (
        must_reset or (work.allows_error_reset and resetting < cost_of(best, step.predicted[best], step.extra_steps))
    ):
        return Choice(best)
    for_each_byte = link.seconds[NONE] / work.like.itemsize
    least, most = (_resetting(each * for_each_byte, step.compute, work) for each in (1, _MARGIN))
    return RESETTING[max(least, min(RESETTING.index(present), most)) if present.error_reset else least]


def _resetting(for_each_byte: float, compute: float, work: Workload) -> int:
    """The place of the mildest codec under which the exchange of error reset is hidden."""
    times = []
    for choice in RESETTING:
        codec = codec_of_fragment(named(choice.codec))
        # A host sends its entries to each peer, while a dense all-reduce sends 2 (P - 1) / P times the array.
        copies = work.senders / 2 if codec.is_sparse else 1
        times.append(max(copies * most_bytes(codec, sum(work.sizes) // FRAGMENTS) * for_each_byte, _OVERLAP * compute))
    return times.index(min(times))
