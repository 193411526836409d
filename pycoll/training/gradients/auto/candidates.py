"""The candidate codecs of codec="auto" and `pycoll advise`.

The best candidate is the one that takes the least time to reach the loss of uncompressed (dense) training.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from ..host_rounds import BITS_PER_ROUND

NONE = "none"
#: The extra steps that each codec needs to reach the dense loss: the mean of the training suite's twelve tasks
#: (docs/performance/training.md). By falling size. Below two bits, rotation would move elements without a gradient.
EXTRA_STEPS = {NONE: 0.0, "int8": 0.0, "int4": 0.03, "elias:3": 0.01, "elias:2": 0.08}
#: The extra steps in the suite's task with Muon, which suffers far more from a codec's noise than the others.
MUON_EXTRA_STEPS = {NONE: 0.0, "int8": 0.0, "int4": 0.17, "elias:3": 0.15, "elias:2": 0.29}
#: Those tasks have two or four ranks. On more hosts, Elias needs this multiple of its extra steps, as measured against
#: two. Those of int4 do not grow.
HOST_FACTORS = {4: 1.0, 8: 2.0, 32: 2.1}
#: The extra steps of low-rank factors, from the suite's transformer of width 256 on two hosts. More hosts add as much
#: as for "elias:2". With Muon they are unmeasured, and so no candidates.
FACTORED = {"lowrank:0.5": 0.09, "lowrank:0.25": 0.17, "lowrank:0.125": 0.29, "lowrank:0.0625": 0.44}
#: The extra steps of all candidates in the suite's fine-tuning tasks, which tolerate far fewer bits.
FINE_TUNING_EXTRA_STEPS = {NONE: 0.0, "int8": 0.0, "int4": 0.05, "elias:3": 0.0, "elias:2": 0.01}
FINE_TUNING_EXTRA_STEPS |= {"lowrank:0.5": 0.03, "lowrank:0.25": 0.03, "lowrank:0.125": 0.06, "lowrank:0.0625": 0.11}
#: A run counts as fine-tuning while no step has changed a typical matrix by this share of its norm. Adam's first step
#: changes each weight by the learning rate, so this is a rate of 5e-5 for weights of size 0.05.
FINE_TUNING_MOVEMENT = 0.001
#: Smaller models, and those whose typical matrix is narrower, need 40 % more steps at half a bit already.
_MIN_FACTORED_ELEMENTS, _MIN_WIDTH = 1 << 20, 256
#: The extra steps under `--sync-every 8`: the most of the suite's transformer on 2 and on 8 hosts, and of fine-tuning.
LOCAL_ROUND, LOCAL_EXTRA_STEPS = 8, 0.15
_LOCAL_EXTRA_COMPUTE = 0.05  # The share of computation that the copies of the weights and the outer step add.
_MIN_LOCAL_GAIN = 1.25
EXACT_WORTH = 0.03  # Exact gradients are worth a run that is so much longer.
#: By the bytes of an element. Unless some codec is so many times as fast as none, the processors are the limit and not
#: the link. On unlimited links between crowded hosts, codecs gain up to 1.9 and 1.3 by sparing the network stack.
WORTHWHILE = {4: 2.1, 2: 1.35}


class Choice(NamedTuple):
    """A setting that codec="auto" can choose. Its fields are the DistributedOptimizer arguments that select it."""

    codec: str
    error_reset: bool = False

    def __str__(self) -> str:
        return f'codec="{self.codec}"' + ", error_reset=True" * self.error_reset


AVERAGING = tuple(map(Choice, EXTRA_STEPS))
RESETTING = tuple(Choice(codec, True) for codec in ("int4", "tiles:0.12", "tiles:0.06", "tiles:0.03", "tiles:0.015"))
FACTORING = tuple(map(Choice, FACTORED))
#: Keras's checkpoints store an index into this, so new choices go at the end.
CHOICES = (*AVERAGING[:3], *RESETTING, *AVERAGING[3:], *FACTORING)


def is_muon(optimizer: Any) -> bool:
    """Returns whether this is a Muon optimizer, judging by its class names or a parameter group's "use_muon" flag."""
    names = [kind.__name__.lower() for kind in type(optimizer).__mro__]
    groups = getattr(optimizer, "param_groups", ())
    return any("muon" in name for name in names) or any(group.get("use_muon") for group in groups)


def is_sgd(optimizer: Any) -> bool:
    """Returns whether this is SGD or LARS, judging by its class names."""
    return any(word in kind.__name__.lower() for kind in type(optimizer).__mro__ for word in ("sgd", "lars"))


def typical_shape(shapes: Sequence[tuple[int, int]]) -> tuple[int, int]:
    """Returns the median shape, ordered by the shorter side and weighted by the number of elements."""
    ordered = sorted(shapes, key=lambda shape: (min(shape), max(shape)))
    ends = np.cumsum([math.prod(shape) for shape in ordered])
    return ordered[int(np.searchsorted(ends, ends[-1] / 2))]


def factors_suit(shapes: Sequence[tuple[int, int]]) -> bool:
    """Returns whether low-rank factors are candidates for a model with these matrices."""
    return sum(map(math.prod, shapes)) >= _MIN_FACTORED_ELEMENTS and min(typical_shape(shapes)) >= _MIN_WIDTH


def extra_steps_on(hosts: int, *, has_muon: bool = False, is_fine_tuning: bool = False) -> Mapping[str, float]:
    """Returns, by codec, the fraction of additional steps needed to reach the loss of uncompressed training.

    hosts: the number of hosts; more than 32 count as 32. Ranks do not count, since a host's ranks add their gradients
        before they encode.
    """
    factor = float(np.interp(math.log2(hosts), np.log2(list(HOST_FACTORS)), list(HOST_FACTORS.values())))
    table = MUON_EXTRA_STEPS if has_muon else FINE_TUNING_EXTRA_STEPS if is_fine_tuning else EXTRA_STEPS | FACTORED
    growing = {
        codec: table["elias:2"] if codec in FACTORED else table[codec] * codec.startswith("elias") for codec in table
    }
    return {codec: extra + (factor - 1) * growing[codec] for codec, extra in table.items()}


def local_gain(cost: float, compute: float, bit_seconds: float) -> float:
    """Returns the predicted speedup of local steps in the time to a given loss, or 0 if it is too small to mention.

    cost: the seconds that averaged gradients need for the progress of one uncompressed step.
    compute: the seconds that a step computes.
    bit_seconds: the time in which a host sends one bit for each parameter.
    """
    local = max(compute * (1 + _LOCAL_EXTRA_COMPUTE), BITS_PER_ROUND * bit_seconds / LOCAL_ROUND)
    local *= 1 + LOCAL_EXTRA_STEPS
    return cost / local if cost > _MIN_LOCAL_GAIN * local > 0 else 0.0


def advice_for_local_steps(gain: float) -> str:
    """Returns the words that name the option, for the result of local_gain()."""
    return (
        f"local steps should reach a loss about {gain:.1f} times as fast: run a DDP script with --sync-every "
        f"{LOCAL_ROUND} in place of --codec (see docs/systems/local-sgd.md)"
    )


def cost_of(codec: str, step: float, extra_steps: Mapping[str, float] = EXTRA_STEPS) -> float:
    """Returns the seconds that training with `codec` needs to make the progress of one uncompressed step.

    step: the seconds of one step with `codec`.
    """
    return step if codec == NONE else step * (1 + extra_steps.get(codec, math.inf) + EXACT_WORTH)


def best_of(steps: Mapping[str, float], extra_steps: Mapping[str, float] = EXTRA_STEPS) -> str:
    """Returns the codec that reaches the loss of uncompressed training in the least time.

    steps: by codec, the seconds of one step.
    """
    return min(steps, key=lambda codec: cost_of(codec, steps[codec], extra_steps))
