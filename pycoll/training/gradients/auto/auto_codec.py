"""codec="auto": when it measures and decides, how it checks a choice, and what it tells the user.

Several models share one choice of codec only if they use the same process group, because only the collectives of one
group have the same order on all ranks. Their common step ends when one of them begins its next backward pass.
"""

import math
import time
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from ....base.logger import log
from ....codec import Codec, Int4, Int8
from ....codec.parse import named
from ....comm.channel import Channel
from ....comm.encoding import encoders_of
from ....comm.internal import link_speed
from ....runtime.environment import variables
from ...state.state_dicts import Entries
from .candidates import AVERAGING, CHOICES, EXACT_WORTH, FACTORED, FACTORING, NONE, Choice, cost_of
from .contents import Contents
from .factor_costs import FactorCosts, FactorWatch
from .link_probe import LinkEstimate, Workload, probe
from .messages import cause_of, duration, explanation_of, suggestion_of
from .step_model import Step, choose, first_step_needs_factors, shared_step, unseen_step
from .step_timer import StepTimer

VERSION = 1  # The version of the entry "auto" in a state dict.
#: These are unbiased, and so need no residual.
STOCHASTIC = {"int8": Int8(rounding="stochastic"), "int4": Int4(rounding="stochastic")}

_FIRST_DECISION_STEPS = (1, 2, 4, 8, 12, 16)  # The first decisions follow these steps.
# A probe precedes the first step if its gradients should take so long, or on an unknown link if they are so many.
_EARLY_PROBE_SECONDS, _EARLY_PROBE_ELEMENTS = 0.2, 1 << 23
# Later decisions are so many steps apart, or several times that if latency is high.
_INTERVAL_STEPS, _MAX_INTERVALS = 8, 4
_HIGH_LATENCY_SECONDS = 0.008
_PROBE_TIME_FRACTION = 0.01  # Routine probes take at most this share of the time.
_UNUSUAL_FACTOR = 2.0  # Collectives that take so many times as long, or as short, suggest another link.
# Another choice must promise to save this share. The first steps allocate and compile, and so say little.
_HYSTERESIS, _MAX_HYSTERESIS, _FIRST_HYSTERESIS = 0.03, 0.1, 0.25
# Ties go to exact gradients, and then to the smaller quantizer: its shorter step is more certain than its extra steps.
_CODEC_PREFERENCE = (NONE, *(codec for codec, _ in reversed(AVERAGING[1:])), *FACTORED)
_BACKOFF_FACTOR = 8  # A choice that did not pay is not tried until the run is so many times as long.
_TRIAL_STEPS, _CLEAR_LOSS_FACTOR = 6, 1.5  # A new choice has so many steps to pay, or two if it loses by this factor.


class _Change(NamedTuple):
    """A codec change that has not yet proved faster.

    codec: the former codec.
    step: the step times with the former codec.
    number: the number of the step at which the codec changed.
    """

    codec: str
    step: Step
    number: int


class Measured(NamedTuple):
    """The link estimate and the step times from which the next codec is chosen.

    is_probed: the link was probed for this decision.
    is_new: the probe was the first, or found that the link's speed has changed.
    since: when measuring began, by this rank's clock.
    is_alarm: the probe was made because collectives took unusually long or short.
    """

    link: LinkEstimate | None
    step: Step
    is_probed: bool
    is_new: bool
    since: float
    is_alarm: bool = False


def is_auto(codec: Any) -> bool:
    """Returns whether the argument `codec` is "auto"."""
    return isinstance(codec, str) and codec.strip().lower() == "auto"


def is_networked(comm: Channel) -> bool:
    """Returns whether the ranks communicate over a network. In shared memory, no codec saves time."""
    return comm.size > 1 and comm.transport != "shm"


class AutoCodec(Codec):
    """Implements codec="auto": delegates to the codec chosen last, and keeps the measurements for the next choice.

    caller: the prefix of log lines.
    error_reset: the program allows error reset, which gives each rank its own weights and so changes a script's
        semantics.
    is_stochastic: codecs round stochastically instead of keeping a residual.
    """

    block = Int8.block  # It is a multiple of Int4's.

    def __init__(self, caller: str, *, error_reset: bool = False, is_stochastic: bool = False) -> None:
        self.caller, self._error_reset, self._is_stochastic = caller, error_reset, is_stochastic
        self._codecs: dict[str, Codec | None] = (
            {NONE: None, **STOCHASTIC} if is_stochastic else {name: named(name) for name, _ in AVERAGING}
        )
        self.choice = CHOICES[0]
        self.optimizers: Iterable[Any] = ()  # The optimizers that are known to take the gradients.
        #: What each reducer that shares this choice has sent in the present step, by the number of the bucket.
        self.sent: dict[object, dict[int, Contents]] = {}
        self._announced: Choice | None = None  # The choice that was logged last.
        self._has_suggested = False  # The suggestion of local steps has been logged.
        self.restart()

    def __repr__(self) -> str:
        return '"auto"'

    def at(self, step: int) -> Any:
        """Returns the chosen codec, or None for no compression."""
        return self._codecs[self.choice.codec] if self.choice in AVERAGING else named(self.choice.codec)

    @property
    def allows_error_reset(self) -> bool:
        """Whether error reset may be chosen: if the program allows it, or a checkpoint's choice still uses it."""
        return self._error_reset or self.choice.error_reset

    def fresh(self) -> AutoCodec:
        """Returns a new AutoCodec with the same settings, which chooses independently."""
        return AutoCodec(self.caller, error_reset=self._error_reset, is_stochastic=self._is_stochastic)

    def restart(self) -> None:
        """Discards all measurements. All ranks call it at the same step, so that new ranks' counters match the rest."""
        # The step count, the step of the next decision, and that of the last probe.
        self._steps, self._decision_step, self._probe_step = 0, 1, 0
        self._alarm_step: int | None = None  # The last step whose collectives took an unusual time.
        self._link: LinkEstimate | None = None
        self.timer, self._factors = StepTimer(), FactorWatch()
        self._forget_link()

    def add_model(self) -> None:
        """Restarts the measurements, because another model shares the choice from now on.

        All ranks call it together.
        """
        if self._steps:
            self.restart()

    def _forget_link(self) -> None:
        self._usual_send_range: tuple[float, float] | None = None  # in seconds, under the present choice
        self._unproven_change: _Change | None = None
        self._retry_at: dict[str, int] = {}  # For each suspended codec, the step from which it may be chosen again.
        self._hysteresis, self._tried = _HYSTERESIS, set[Choice]()

    # Measuring.

    def noted(self) -> list[Contents]:
        """Returns a description of each bucket that has been sent so far in the current step."""
        return [each for buckets in self.sent.values() for each in buckets.values()]

    def count_step(self, matrices: Sequence[Any] = ()) -> bool:
        """Counts a step, and returns whether all ranks must now call measure() and decide().

        matrices: the compressed parameters, if their gradients could be sent as low-rank factors.
        """
        self._steps += 1
        self._sample_weights(matrices)
        return self._steps >= self._decision_step

    def _sample_weights(self, matrices: Sequence[Any]) -> None:
        if matrices and not self._is_stochastic and (self._steps <= 1 or (self._link and self._link.is_slow)):
            self._factors.note_step(matrices)

    def _factor_costs(self, link: LinkEstimate | None, work: Workload) -> FactorCosts | None:
        are_used = self.choice in FACTORING
        is_wanted = link and (link.is_slow or are_used) and not self._is_stochastic
        return self._factors.costs(work.matrices, are_used=are_used) if is_wanted else None

    def measure(self, comm: Channel, work: Workload) -> Measured:
        """Returns what the ranks have measured since the last decision. Collective, and safe to repeat."""
        steps, since, old = self.timer.steps(), time.perf_counter(), self._link
        if _reason_against_codecs(comm, work):
            return Measured(None, Step(0.0, 0.0, 0.0, 0.0, 0.0, {}), False, False, since)
        step = shared_step(comm, work, steps, old, self.choice, self._factor_costs(old, work))
        is_hidden = self.choice == CHOICES[0] and step.sending <= EXACT_WORTH * step.seconds
        is_stale, is_alarm = self._is_probe_due(step), self._is_send_time_unusual(step, work)
        if is_hidden or not (is_stale or is_alarm or self._needs_recheck()):
            return Measured(old, step, False, False, since)
        link, is_new = self._probe(comm, work, is_stale=is_stale)
        step = shared_step(comm, work, steps, link, self.choice, self._factor_costs(link, work))
        return Measured(link, step, True, is_new, since, is_alarm)

    def _probe(self, comm: Channel, work: Workload, *, is_stale: bool) -> tuple[LinkEstimate, bool]:
        """Probes the link. Returns its estimate, and whether it has changed since the last decision. Collective."""
        old = self._link
        # Later probes look for a change, and groups that decide together must try equal lengths.
        speed = None if old or work.across else link_speed(comm)
        link, is_new = probe(comm, work, self._codecs, None if is_stale else old, speed.rate if speed else 0), True
        if old and old.has_rate(link.seconds[NONE]):
            link, is_new = old.best(link), False
        elif link.is_marginal:
            link = link.best(probe(comm, work, self._codecs, None, 0))
        log.debug("%s: after step %d, a probe finds %s", self.caller, self._steps, link)
        return link, is_new

    def _is_probe_due(self, step: Step) -> bool:
        """Returns whether a routine probe of the link is due.

        Compressed payloads may be too short to reveal that the link has become faster. Uncompressed steps do reveal it,
        so while no codec is chosen, probes only correct measurement noise, and become rarer.
        """
        if self._link is None:
            return True
        is_due = self.choice != CHOICES[0] or self._steps >= 4 * self._probe_step
        return is_due and (self._steps - self._probe_step) * step.seconds * _PROBE_TIME_FRACTION > self._link.cost

    def _needs_recheck(self) -> bool:
        """Returns whether to repeat a probe that unusually slow or fast collectives triggered, at doubling intervals.

        On a busy machine, a fast link can look slow to a probe, and the codec's steps then show nothing unusual.
        """
        if self._alarm_step is None or self.choice == CHOICES[0]:
            return False
        return self._steps - self._probe_step >= self._probe_step - self._alarm_step

    def _probed_send_seconds(self, link: LinkEstimate, work: Workload) -> tuple[float, float]:
        """Returns the seconds that a probe predicts for the present codec's collectives, with and without overlap."""
        in_turn = sum(link.latency + size * link.seconds[self.choice.codec] for size in work.sizes)
        return in_turn - link.latency * (len(work.sizes) - 1) * work.overlaps, in_turn

    def _is_send_time_unusual(self, step: Step, work: Workload) -> bool:
        if self._usual_send_range is not None:
            least, most = self._usual_send_range
        elif self._link and self._steps > 2 and self.choice in AVERAGING:
            # The link may have changed since the probe, and these steps would then become the usual ones.
            # A probe keeps its fastest times, so real steps are expected to be slower than it, but not faster.
            least, most = self._probed_send_seconds(self._link, work)
            most *= _UNUSUAL_FACTOR
        else:
            return False
        slack = EXACT_WORTH * step.seconds
        is_faster = self.choice != CHOICES[0] and step.sending < min(least / _UNUSUAL_FACTOR, least - slack)
        return is_faster or step.sending > max(most * _UNUSUAL_FACTOR, most + slack)

    # Deciding.

    @property
    def is_undecided(self) -> bool:
        """True until the first step has ended or a codec has been chosen for it."""
        return self.choice == CHOICES[0] and not self._steps

    def first_choice(self, comm: Channel, work: Workload) -> Choice:
        """Returns the choice of codec for the first step, before any gradient is sent. Collective.

        The caller applies the choice.
        """
        if _reason_against_codecs(comm, work) or not _may_take_long(comm, work):
            return self.choice
        since = time.perf_counter()
        link = self._link = self._link or self._probe(comm, work, is_stale=True)[0]
        self._sample_weights(work.matrices)
        factors = self._factor_costs(link, work) if first_step_needs_factors(link, work) else None
        step = unseen_step(comm, work, link, factors)
        if (
            choice := choose(link, self._with_hysteresis(step), work._replace(allows_error_reset=False), self.choice)
        ) != self.choice:
            cause = f"sending a step's gradients would take about {duration(step.sending)} without compression"
            self.announce(comm.rank or (work.across.rank if work.across else 0), choice, cause)
        self.timer.reset(time.perf_counter() - since)
        return choice

    def decide(self, comm: Channel, work: Workload, measured: Measured) -> Choice:
        """Returns the next choice, which the caller carries out and assigns to `choice`. Does not communicate."""
        link, step = measured.link, measured.step
        present, is_first = self.choice, self._steps == 1
        self._record_measurement(measured, work)
        revert_reason = self._suspend_codec_if_slower(step)
        # The first step may not start error reset. Nor may it end the choice of a checkpoint.
        work = work._replace(allows_error_reset=work.allows_error_reset and not is_first)
        choice = (
            present if is_first and present != CHOICES[0] else choose(link, self._with_hysteresis(step), work, present)
        )
        if choice != present:
            self._note_change(choice, step)
        is_sure = self._steps > (2 if link and link.is_slow and choice == CHOICES[0] else 1)
        if choice != present or is_sure:
            rank = comm.rank or (work.across.rank if work.across else 0)
            self.announce(
                rank, choice, _reason_against_codecs(comm, work) or revert_reason or cause_of(link, step, choice)
            )
        is_settled = choice == present and not (choice.error_reset or self._unproven_change) and self._steps > 2
        if link and is_settled and comm.rank == 0:
            self._suggest_local_steps(link, step, work, encoders_of(comm))
        self._decision_step = self._next_decision_step(link, step)
        self.timer.reset(time.perf_counter() - measured.since)
        return choice

    def _suggest_local_steps(self, link: LinkEstimate, step: Step, work: Workload, hosts: int) -> None:
        """Logs once that local steps would pay, where each rank has a whole model. They gain less with SGD."""
        if self._has_suggested or self._is_stochastic or work.has_sgd or not work.matrices or hosts < 2:
            return
        if suggestion := suggestion_of(link, step, self.choice, sum(work.sizes), hosts):
            self._has_suggested = True
            log.warning("%s: %s", self.caller, suggestion)

    def _record_measurement(self, measured: Measured, work: Workload) -> None:
        link, sending = measured.link, measured.step.sending
        if measured.is_new:
            self._forget_link()
        if measured.is_probed:
            self._link, self._probe_step = link, self._steps
        if measured.is_alarm:
            self._alarm_step = self._steps
        if measured.is_alarm and not measured.is_new:  # It was a false alarm, so such steps raise no further one.
            least, most = self._usual_send_range or (sending, sending)
            self._usual_send_range = min(least, sending), max(most, sending)
        elif self._usual_send_range is None and self._steps > 2:
            # Some of these steps may have had a faster link than the probe, which must not hide a return to that.
            probed = self._probed_send_seconds(link, work)[0] if link and self.choice in AVERAGING else 0.0
            self._usual_send_range = max(sending, probed), sending

    def _next_decision_step(self, link: LinkEstimate | None, step: Step) -> int:
        """Returns the step of the next decision. Each costs a round trip, so they are rarer at high latency."""
        intervals = 1
        if link and link.latency > _HIGH_LATENCY_SECONDS:
            intervals = math.ceil(
                link.latency / (_PROBE_TIME_FRACTION * _INTERVAL_STEPS * max(step.seconds, _HIGH_LATENCY_SECONDS))
            )
        later = self._steps + _INTERVAL_STEPS * min(intervals, _MAX_INTERVALS)
        return next((each for each in _FIRST_DECISION_STEPS if each > self._steps), later)

    def _note_change(self, choice: Choice, step: Step) -> None:
        if choice in self._tried:  # The link is the same, so noise has misled one of the decisions.
            self._hysteresis = min(2 * self._hysteresis, _MAX_HYSTERESIS)
        self._tried.add(self.choice)
        self._usual_send_range = self._unproven_change = None
        is_ruled_out = self.choice in FACTORING and self.choice.codec not in step.predicted
        if not (choice.error_reset or self.choice.error_reset or is_ruled_out):
            self._unproven_change = _Change(self.choice.codec, step, self._steps)

    def _suspend_codec_if_slower(self, step: Step) -> str:
        """Suspends a new codec for a while if even its fastest step is worse than the former codec's typical step.

        Returns the reason for the log, or "" if the codec stays.
        """
        if not self._unproven_change or self.choice.error_reset:
            return ""
        codec, (former, before, number) = self.choice.codec, self._unproven_change
        # A busier machine, or a larger batch, would have lengthened the former steps too.
        seconds = before.seconds + before.compute * max(step.outside / max(before.outside, 1e-6) - 1, 0)
        loss = cost_of(codec, step.fastest, step.extra_steps) / max(cost_of(former, seconds, step.extra_steps), 1e-6)
        if loss <= 1:
            self._unproven_change = None
        if loss <= 1 or self._steps - number < (2 if loss > _CLEAR_LOSS_FACTOR else _TRIAL_STEPS):
            return ""
        self._retry_at |= {codec: _BACKOFF_FACTOR * self._steps, former: 0}
        now, then = duration(step.seconds), duration(before.seconds)
        return f"{self.choice} did not pay off: a step took {now}, compared with {then} before the change"

    def _with_hysteresis(self, step: Step) -> Step:
        """Returns `step` with its predicted times biased towards the current codec, and without suspended codecs."""
        steps = {codec: each for codec, each in step.predicted.items() if self._retry_at.get(codec, 0) <= self._steps}
        if self.choice.codec not in steps and self._unproven_change:
            steps = {self._unproven_change.codec: self._unproven_change.step.seconds}
        elif not self.choice.error_reset:
            steps = {codec: each / (1 - self._required_saving(codec)) for codec, each in steps.items()}
        return step._replace(predicted=steps)

    def _required_saving(self, codec: str) -> float:
        """Returns the fraction of the step time that switching to `codec` must save.

        The margin is smaller towards a preferred codec than away from it, which prevents switching back and forth.
        """
        present = self.choice.codec
        if codec == present:
            return 0.0
        if self._steps <= 2:
            return _FIRST_HYSTERESIS
        is_preferred = _CODEC_PREFERENCE.index(codec) < _CODEC_PREFERENCE.index(present)
        return self._hysteresis - _HYSTERESIS * is_preferred

    def announce(self, rank: int, choice: Choice, cause: str) -> None:
        """Logs a new choice of codec on rank 0. It logs a warning, since lower levels are hidden by default."""
        if choice != self._announced and rank == 0:
            rounding = " and stochastic rounding" * (self._is_stochastic and choice != CHOICES[0])
            reason = cause + explanation_of(choice)
            log.warning('%s: codec="auto" trains with %s%s, since %s', self.caller, choice, rounding, reason)
        self._announced = choice

    # Checkpoints.

    def state_dict(self) -> dict[str, Any]:
        """Returns the present choice, for a checkpoint."""
        return {"version": VERSION, **self.choice._asdict()}

    def resume(self, rank: int, choice: Choice) -> None:
        """Adopts a checkpoint's choice. Warns once if it uses error reset, which the program has not allowed."""
        self.choice = choice
        if choice.error_reset and not self._error_reset:
            cause = "the checkpoint was saved with error reset; a new run uses error reset only with error_reset=True"
            self.announce(rank, choice, cause)

    def resume_averaging(self, choice: Choice | None) -> None:
        """Adopts a checkpoint's choice of codec, for a caller that does not support error reset.

        If that choice is not available here, it takes the available quantizer with the fewest bits.
        """
        if choice:
            own = list(map(Choice, self._codecs))
            self.choice = choice if choice in own or (choice in FACTORING and not self._is_stochastic) else own[-1]


def read_choice(state: Entries, key: str = "auto") -> Choice | None:
    """Returns the Choice in the AutoCodec.state_dict() saved under `key`, or None if `key` is missing.

    Raises InvalidArgument if that entry is damaged, or from a later release.
    """
    if key not in state.state:
        return None
    saved = state.part(key)
    choice = Choice(str(saved.versioned(VERSION).get("codec")), saved.flag("error_reset"))
    if choice not in CHOICES:
        raise saved.wrong("codec", f"one of {', '.join(each.codec for each in CHOICES)}")
    return choice


def _reason_against_codecs(comm: Channel, work: Workload) -> str:
    if not (work.is_networked or is_networked(comm)):
        return "all ranks share memory"
    if not any(work.sizes):
        return "the model trains no matrix of 16- or 32-bit floats of at least 4 KiB, and only those are compressed"
    return "PYCOLL_INVARIANT rules out compression" if variables.flag("PYCOLL_INVARIANT") else ""


def _may_take_long(comm: Channel, work: Workload) -> bool:
    """Returns whether sending one step's uncompressed gradients may take longer than probing the link."""
    if speed := None if work.across else link_speed(comm):
        return bool(sum(work.sizes) * work.like.itemsize >= _EARLY_PROBE_SECONDS * speed.rate)
    return sum(work.sizes) >= _EARLY_PROBE_ELEMENTS
