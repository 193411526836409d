"""Predicts the step time with each codec by replaying measured steps, and chooses a codec from the predictions."""

import math
from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import NamedTuple

from ....codec import most_bytes
from ....codec.parse import named
from ....comm.channel import Channel
from ....comm.encoding import encoders_of
from ..fragments import FRAGMENTS, codec_of_fragment
from .candidates import (
    EXTRA_STEPS,
    FACTORED,
    FINE_TUNING_MOVEMENT,
    NONE,
    RESETTING,
    Choice,
    best_of,
    cost_of,
    extra_steps_on,
)
from .factor_costs import FactorCosts
from .link_probe import LinkEstimate, Workload, reduced
from .step_timer import StepTime

_MAX_SLOWDOWN = 2.0  # A bucket that is slower than the probe by more is assumed to have waited for a straggler.
_FACTOR_REFERENCE_CODEC = "elias:2"  # Factors take as long for each bit as this codec does.
# Nothing is known of the first step, so it is taken to compute for so many seconds. It gets factors only if two bits
# would take the second time.
_FIRST_COMPUTE_SECONDS, _FIRST_FACTORS_SECONDS = 0.2, 4.0

# These are about error reset.
_RESET_EXTRA_STEPS = 0.2  # It needs about so many more steps on the training suite.
_SWAP_SECONDS_PER_ELEMENT = 5e-9  # It takes about so long for each element on a CPU.
_RESET_OVERLAP = 0.5  # Its exchange may take this share of a step.
_RESET_MARGIN = 1.4  # A milder codec must also suit a link that is so much slower, or noise would cause flapping.


class Step(NamedTuple):
    """The measured and predicted times of the latest steps, in seconds.

    seconds: a typical step.
    fastest: the fastest step.
    compute: a step without its waits for the network.
    sending: the time in collectives.
    outside: the time before the first bucket and after the last collective, which no codec affects.
    predicted: by codec, a typical step. It is empty unless a probe has found a slow link.
    extra_steps: by codec, the fraction of additional steps needed to reach a given loss.
    """

    seconds: float
    fastest: float
    compute: float
    sending: float
    outside: float
    predicted: Mapping[str, float]
    extra_steps: Mapping[str, float] = EXTRA_STEPS


def shared_step(
    comm: Channel,
    work: Workload,
    steps: Sequence[StepTime],
    link: LinkEstimate | None,
    ran_under: Choice,
    factors: FactorCosts | None = None,
) -> Step:
    """Returns the times of the latest steps and each codec's predicted step, the same on all ranks. Collective.

    ran_under: the choice under which the steps ran.
    """
    # The longest step may have allocated, or have paused for an evaluation.
    usual = sorted(steps, key=lambda step: step.seconds)[: max(len(steps) - 1, 1)] or [StepTime(0.0, 0.0, [])]
    sending = [max(sum(bucket.seconds or 0 for bucket in step.buckets), step.waited) for step in usual]
    seconds, waited = fmean(step.seconds for step in usual), fmean(step.waited for step in usual)
    own = [seconds, usual[0].seconds, seconds - (fmean(sending) if work.blocks else waited), -fmean(sending)]
    own.append(seconds - waited - fmean(step.buckets[-1].ready if step.buckets else 0 for step in usual))
    own.append(work.has_muon)  # A rank without inputs has never stepped its optimizer.
    # SGD moves the weights little even from scratch, so its movement does not show fine-tuning.
    own.append(factors.movement if factors and not work.has_sgd else math.inf)
    codecs = []
    if link:
        costs = _CodecCosts(link, work, factors)
        codecs = list(costs.link.seconds) * link.is_slow
        own += [
            fmean(costs.replay(step, ran_under, codec) for step in usual) if costs.allows(codec) else math.inf
            for codec in codecs
        ]
    # The slowest rank sets the pace, and it is the one that waits for the link alone.
    shared = reduced(comm, work.across, own, "max").tolist()
    seconds, fastest, compute, least, outside, has_muon, movement, *predicted = shared
    is_fine_tuning = movement < FINE_TUNING_MOVEMENT
    extra_steps = extra_steps_on(encoders_of(comm), has_muon=bool(has_muon), is_fine_tuning=is_fine_tuning)
    by_codec = _seconds_by_candidate(codecs, predicted, extra_steps)
    return Step(seconds, fastest, compute, -least, outside, by_codec, extra_steps)


def unseen_step(comm: Channel, work: Workload, link: LinkEstimate, factors: FactorCosts | None) -> Step:
    """Predicts the first step before it has run, with the same result on all ranks. Collective.

    It favours dense gradients, by assuming that their transfer fully overlaps the computation and that a codec's
    transfer does not overlap it at all.
    """
    costs = _CodecCosts(link, work, factors)
    codecs, dense = list(costs.link.seconds), max(_FIRST_COMPUTE_SECONDS, costs.exchange(NONE))
    own = [
        _FIRST_COMPUTE_SECONDS + costs.exchange(c) + costs.arithmetic(c) if costs.allows(c) else math.inf
        for c in codecs
    ]
    has_muon, *predicted = reduced(comm, work.across, [work.has_muon, *own], "max").tolist()
    extra_steps = extra_steps_on(encoders_of(comm), has_muon=bool(has_muon))
    by_codec = _seconds_by_candidate(codecs, predicted, extra_steps) | {NONE: dense} if link.is_slow else {}
    return Step(
        dense, dense, _FIRST_COMPUTE_SECONDS, costs.exchange(NONE), _FIRST_COMPUTE_SECONDS, by_codec, extra_steps
    )


def first_step_needs_factors(link: LinkEstimate, work: Workload) -> bool:
    return sum(work.sizes) * link.seconds.get(_FACTOR_REFERENCE_CODEC, 0) > _FIRST_FACTORS_SECONDS


def _seconds_by_candidate(
    codecs: Sequence[str], seconds: Sequence[float], extra_steps: Mapping[str, float]
) -> dict[str, float]:
    return {c: each for c, each in zip(codecs, seconds, strict=True) if c in extra_steps and each < math.inf}


class _CodecCosts:
    """The transfer time and the compute time of each codec.

    Low-rank codecs are not probed: their transfer time is computed from their known number of bits.
    """

    def __init__(self, link: LinkEstimate, work: Workload, factors: FactorCosts | None) -> None:
        self.link, self._workload, self._factor_costs = link, work, factors
        if factors:
            seconds_per_bit = link.seconds[_FACTOR_REFERENCE_CODEC] / named(_FACTOR_REFERENCE_CODEC).bits
            seconds = {codec: bits * seconds_per_bit for codec, bits in factors.bits.items()}
            self.link = link._replace(
                seconds={**link.seconds, **seconds}, processor={**link.processor, **dict.fromkeys(seconds, 0.0)}
            )

    def allows(self, codec: str) -> bool:
        return codec not in FACTORED or bool(self._factor_costs and self._factor_costs.are_allowed)

    def arithmetic(self, codec: str) -> float:
        """Returns the seconds that the training thread spends on the codec's factors in a step."""
        return self._factor_costs.seconds.get(codec, 0.0) if self._factor_costs else 0.0

    def exchange(self, codec: str) -> float:
        """Returns the seconds of a step's collectives if all buckets are ready at once."""
        return self.link.latency * (1 + (codec in FACTORED)) + sum(self._workload.sizes) * self.link.seconds[codec]

    def replay(self, step: StepTime, ran_under: Choice, codec: str) -> float:
        """Returns the seconds that a step, which ran under the choice `ran_under`, would have taken with `codec`."""
        link, work, present = self.link, self._workload, ran_under.codec
        if ran_under.error_reset:  # It has no buckets, so none is known to overlap the backward pass.
            return step.seconds - step.waited + self.exchange(codec) + self.arithmetic(codec)
        if present in FACTORED:  # Its buckets all end with the last one.
            step = step._replace(buckets=[bucket._replace(seconds=None) for bucket in step.buckets])
        extra = self.arithmetic(codec) - self.arithmetic(present)
        extra += link.latency * ((codec in FACTORED) - (present in FACTORED))  # The long factors follow the short ones.
        return (
            step.seconds
            + extra
            + _finish_time(step, link, work, present, codec)
            - _finish_time(step, link, work, present, present)
        )


def _finish_time(step: StepTime, link: LinkEstimate, work: Workload, present: str, codec: str) -> float:
    """Predicts when the last collective of a step measured with the codec `present` would end with `codec`.

    The result is in seconds after the step's first bucket was ready. The collectives share the link, and their encoding
    and decoding delays later gradients.
    """
    ready = done = delay = 0.0
    more_latency = link.latency * ((codec != NONE) - (present != NONE))
    for bucket in step.buckets:
        before, after = (bucket.elements * link.seconds[each] for each in (present, codec))
        took = link.latency + before if bucket.seconds is None else bucket.seconds
        # Dense buckets may share the link with other traffic, or travel by the script's own, slower backend.
        factor = min(max((took - link.latency) / before, 1), _MAX_SLOWDOWN) if present == NONE and before else 1
        changed = took + factor * (after - before) + bucket.splits * more_latency
        takes = took if codec == present else max(changed, after)
        ready = max(ready, bucket.ready + delay)
        # A bucket that is queued behind another one spends its latency meanwhile.
        busy = max(takes - link.latency * (1 + bucket.splits), min(after, takes)) if work.overlaps else takes
        done = max(done + busy, ready + max(takes, busy + link.latency * work.overlaps))
        delay += takes - took if work.blocks else bucket.elements * (link.processor[codec] - link.processor[present])
    return done


def choose(link: LinkEstimate | None, step: Step, work: Workload, present: Choice) -> Choice:
    """Returns the codec, with or without error reset, that is predicted to train fastest.

    It is a pure function of numbers that all ranks share, so that all ranks choose the same.

    link: None if no codec could save time.
    """
    must_reset = work.is_compiled and present.error_reset  # Error reset cannot end within a compiled step.
    if link is None or not link.is_slow:
        return RESETTING[0] if must_reset else Choice(NONE)
    best = best_of(step.predicted, step.extra_steps)
    swaps = 0.0 if work.is_cuda or present.error_reset else _SWAP_SECONDS_PER_ELEMENT * sum(work.sizes)
    resetting = (step.compute + swaps) * (2 if work.is_compiled else 1 + _RESET_EXTRA_STEPS)
    if not (
        must_reset or (work.allows_error_reset and resetting < cost_of(best, step.predicted[best], step.extra_steps))
    ):
        return Choice(best)
    seconds_per_byte = link.seconds[NONE] / work.like.itemsize
    least, most = (_mildest_reset_codec(each * seconds_per_byte, step.compute, work) for each in (1, _RESET_MARGIN))
    return RESETTING[max(least, min(RESETTING.index(present), most)) if present.error_reset else least]


def _mildest_reset_codec(seconds_per_byte: float, compute: float, work: Workload) -> int:
    """Returns the index in RESETTING of the least compressing codec whose transfer is hidden behind computation.

    If no transfer is hidden, it returns the index of the fastest codec.
    """
    times = []
    for choice in RESETTING:
        codec = codec_of_fragment(named(choice.codec))
        # A host sends its entries to each peer, while a dense all-reduce sends 2 (P - 1) / P times the array.
        copies = work.senders / 2 if codec.is_sparse else 1
        times.append(
            max(copies * most_bytes(codec, sum(work.sizes) // FRAGMENTS) * seconds_per_byte, _RESET_OVERLAP * compute)
        )
    return times.index(min(times))
