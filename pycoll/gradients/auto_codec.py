"""codec="auto": the mildest compression that gives the shortest step."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from ..codec import Codec, most_bytes
from ..codec.parse import named
from ..comm import Communicator
from ..environment import variables
from ..logger import log
from ..messages.state_dicts import Entries
from .fragments import FRAGMENTS, codec_of_fragment
from .link_probe import WORTHWHILE, Link, probe
from .step_timer import Step, StepTimer

VERSION = 1  # It is that of the entry "auto" in a state dict.
_INTERVAL = 8  # Steps between decisions, after those at steps 1, 2 and 4.
_PROBE_SHARE = 0.01  # Routine probes take at most this share of the time.
_TIE = 0.02  # A milder codec is worth a step that is so much longer.
_HIDDEN = 0.05  # Communication that adds this share of a step counts as hidden.
_NETWORK_SECONDS = 1.5e-9  # The network stack takes about so long for each byte from a CPU's backward pass.
_OVERLAP = 0.5  # The exchange of error reset may take this share of a step.
_MARGIN = 1.4  # A milder choice must also suit a link that is so much slower, or noise would cause flapping.
_SWAP_SECONDS = 5e-9  # Error reset takes about so long for each element on a CPU.


class Choice(NamedTuple):
    """The arguments of DistributedOptimizer that train in the same way."""

    codec: str
    error_reset: bool = False

    def __str__(self) -> str:
        return f'codec="{self.codec}"' + ", error_reset=True" * self.error_reset


#: From the mildest on. Below two bits, rotation would move elements that have no gradient.
AVERAGING = tuple(map(Choice, ("none", "int8", "int4", "elias:3", "elias:2")))
_RESETTING = tuple(Choice(codec, True) for codec in ("int4", "tiles:0.12", "tiles:0.06", "tiles:0.03", "tiles:0.015"))
#: Keras's checkpoints store a place in this, so new choices go at the end.
CHOICES = (*AVERAGING[:3], *_RESETTING, *AVERAGING[3:])


class Workload(NamedTuple):
    """sizes: the elements of each compressed bucket, in order. like: has their type and device.

    senders: those that send a payload of error reset. is_compiled: the step is one compiled call, as in Keras.
    """

    sizes: Sequence[int]
    like: Any
    senders: int
    allows_error_reset: bool
    keeps_error_reset: bool = False
    is_compiled: bool = False

    @property
    def is_cuda(self) -> bool:
        return bool(getattr(self.like, "is_cuda", False))


def is_auto(codec: Any) -> bool:
    """Whether this argument is "auto"."""
    return isinstance(codec, str) and codec.strip().lower() == "auto"


def is_networked(comm: Communicator) -> bool:
    """False if all ranks share memory, where no codec pays."""
    return comm.size > 1 and comm.transport != "shm"


def choose(link: Link, step: Step, work: Workload, present: Choice) -> Choice:
    """A pure function of numbers that all ranks share, so that all decide alike."""
    more = (_MARGIN - 1) * link.dense
    slower = link._replace(dense=link.dense + more, int8=link.int8 + more / work.like.itemsize)
    strength = (*AVERAGING, *_RESETTING).index
    kept = min(present, _mildest(slower, step, work), key=strength)
    least = _RESETTING[0] if work.keeps_error_reset else AVERAGING[0]
    return max(kept, _mildest(link, step, work), least, key=strength)


def _mildest(link: Link, step: Step, work: Workload) -> Choice:
    if link.dense < WORTHWHILE * link.int8:
        return AVERAGING[0]
    total, for_each_byte = sum(work.sizes), link.dense / work.like.itemsize
    costs = {choice: _cost_of(choice, link, step, work) for choice in AVERAGING}
    shortest = step.compute + min(map(sum, costs.values()))
    best = next(choice for choice in AVERAGING if step.compute + sum(costs[choice]) <= (1 + _TIE) * shortest)
    swaps = 0.0 if work.is_cuda else _SWAP_SECONDS * total
    is_hidden = shortest <= (1 + _HIDDEN) * step.compute
    if not work.allows_error_reset or is_hidden or costs[AVERAGING[-1]].exposed < swaps:
        return best
    for choice in _RESETTING:
        codec = codec_of_fragment(named(choice.codec))
        # A host sends its entries to each peer, while a dense all-reduce sends 2 (P - 1) / P times the array.
        copies = work.senders / 2 if codec.is_sparse else 1
        seconds = copies * most_bytes(codec, total // FRAGMENTS) * for_each_byte
        if seconds <= _OVERLAP * step.compute:
            return choice
    # On very many hosts, the entries of all peers are more than int4 sends.
    int4_bytes = most_bytes(_RESETTING[0].codec, total // FRAGMENTS)
    return _RESETTING[-1 if seconds < int4_bytes * for_each_byte else 0]


class _Cost(NamedTuple):
    """Seconds that averaging adds to a step: by waiting after the backward pass, and by taking its processor."""

    exposed: float
    processor: float


def _cost_of(choice: Choice, link: Link, step: Step, work: Workload) -> _Cost:
    itemsize, total = work.like.itemsize, sum(work.sizes)
    if choice == AVERAGING[0]:
        size, coding = itemsize, 0.0
    else:
        size = most_bytes(choice.codec, total) / total
        coding = link.elias_coding if choice.codec.startswith("elias") else link.int8_coding
    # Two sizes were timed. What does not shrink with them is work inside the hosts, and latency.
    for_each_byte = min((link.dense - link.int8 + link.int8_coding) / (itemsize - 1), link.dense / itemsize)
    each = link.dense - (itemsize - size) * for_each_byte + coding
    processor = 0.0 if work.is_cuda else total * (coding + size * min(_NETWORK_SECONDS, for_each_byte))
    return _Cost(_exposed(each, work.sizes, step.backward), processor)


def _exposed(each: float, sizes: Sequence[int], backward: float) -> float:
    """How much the buckets' all-reduces add to a backward pass that produces gradients at an even rate."""
    total, produced, done = sum(sizes), 0, 0.0
    for size in sizes:
        produced += size
        done = max(done, backward * produced / total) + size * each
    return done - backward


class AutoCodec(Codec):
    """Stands for the codec that was chosen last, and has the measurements for the next choice.

    error_reset: the program allows that rule. It gives each rank its own weights, which changes what a script means.
    """

    announces_none = False  # The program knows nothing of pycoll, and its user wonders what the option does.

    def __init__(self, who: str, *, error_reset: bool = False) -> None:
        self._who, self._error_reset = who, error_reset
        self.choice = CHOICES[0]
        self._announced: Choice | None = None
        self.restart()

    def __repr__(self) -> str:
        return '"auto"'

    def at(self, step: int) -> Any:
        """None stands for no codec."""
        return named(self.choice.codec)

    @property
    def allows_error_reset(self) -> bool:
        """Unless the program allows it, error reset only goes on where a checkpoint had chosen it."""
        return self._error_reset or self.choice.error_reset

    def restart(self) -> None:
        """Forgets all measurements. All ranks call it at the same step, so that new ones count as the others do."""
        self._steps = 0
        self._link: Link | None = None
        self._probed = 0  # This is the step of the last probe.
        self._usual_wait = math.inf  # It is measured once after each probe and each change.
        self.timer = StepTimer()

    # Deciding.

    def count_step(self) -> bool:
        """True if all ranks are now to call measure() and decide()."""
        self._steps += 1
        return self._steps in (1, 2, 4) or self._steps % _INTERVAL == 0

    def measure(self, comm: Communicator, work: Workload) -> tuple[Link, Step]:
        """What the ranks have seen since the last decision, with a new probe if one is due. Collective."""
        if not is_networked(comm) or variables.flag("PYCOLL_INVARIANT"):  # Invariant sums take no codec.
            return Link(0.0, 1.0, 0.0), self.timer.best()
        # The slowest rank sets the pace, and it is the one that waits for the link alone.
        signs = np.array([1, -1, -1])
        step = Step(*(signs * comm.allreduce(signs * np.array(self.timer.best()), "max")).tolist())
        age = (self._steps - self._probed) * (step.compute + step.waited)
        has_slowed = step.waited > 2 * self._usual_wait + 2 * _HIDDEN * step.compute
        if self._link is None or has_slowed or age * _PROBE_SHARE > self._link.cost:
            return probe(comm, work.like, sum(work.sizes)), step
        return self._link, step

    def decide(self, rank: int, link: Link, step: Step, work: Workload) -> Choice:
        """Returns the next choice, which the caller carries out and assigns to `choice`."""
        if work.is_compiled:
            # Nothing overlaps its backward pass, so no codec is ever hidden. Error reset costs some loss, which is
            # worth it only where int4 would still double the step. It cannot end within a compiled step.
            resets, is_slow = self.choice.error_reset, link.int8 * sum(work.sizes) / 2 > step.compute
            allows = work.allows_error_reset and (resets or is_slow)
            work = work._replace(allows_error_reset=allows, keeps_error_reset=resets)
        # The first step allocates and compiles, so it may not start error reset. Nor may it end that after a resume.
        is_first = self._steps == 1
        if is_first and self.choice != CHOICES[0]:
            choice = self.choice
        else:
            allows = work.allows_error_reset and not is_first
            choice = choose(link, step, work._replace(allows_error_reset=allows), self.choice)
        is_new = link is not self._link
        if is_new or choice != self.choice:
            self._usual_wait = math.inf
        elif self._usual_wait == math.inf:
            self._usual_wait = step.waited
        if is_new:
            self._link, self._probed = link, self._steps
        self.timer.reset()
        if not is_first:
            dense = link.dense * sum(work.sizes)
            cause = f"a step computes for {1e3 * step.compute:.0f} ms, and dense gradients take {1e3 * dense:.0f} ms"
            self.announce(rank, choice, cause if link.dense else "all ranks are on one host, or sums are invariant")
        return choice

    def announce(self, rank: int, choice: Choice, cause: str) -> None:
        """Logs a new choice on rank 0. It is a warning, which shows by default, once results are affected."""
        if choice != self._announced and rank == 0:
            is_expected = choice == CHOICES[0] and self._announced is None and not self.announces_none
            say = log.info if is_expected else log.warning
            say('%s: codec="auto" trains with %s, since %s', self._who, choice, cause)
        self._announced = choice

    # Checkpoints.

    def state_dict(self) -> dict[str, Any]:
        """The present choice."""
        return {"version": VERSION, **self.choice._asdict()}

    def resume(self, rank: int, choice: Choice) -> None:
        """Takes the choice of a checkpoint, and warns once of error reset that the program has not allowed."""
        self.choice = choice
        if choice.error_reset and not self._error_reset:
            self.announce(rank, choice, "the checkpoint had chosen that; new runs need error_reset=True for it")


def read_choice(saved: Entries) -> Choice:
    """Of an AutoCodec's state_dict(). Raises InvalidArgument."""
    choice = Choice(str(saved.versioned(VERSION).get("codec")), saved.flag("error_reset"))
    if choice not in CHOICES:
        raise saved.wrong("codec", f"one of {', '.join(each.codec for each in CHOICES)}")
    return choice
