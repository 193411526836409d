"""The codecs among which "auto" and `pycoll advise` choose, and their rule: the shortest time to the dense loss."""

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

NONE = "none"
#: The further steps that each needs to reach the dense loss: the mean of the training suite's twelve tasks
#: (docs/performance/training.md). By falling size. Below two bits, rotation would move elements without a gradient.
EXTRA_STEPS = {NONE: 0.0, "int8": 0.0, "int4": 0.03, "elias:3": 0.01, "elias:2": 0.08}
#: The same for the suite's task with Muon, which suffers far more from a codec's noise than the others.
MUON_EXTRA_STEPS = {NONE: 0.0, "int8": 0.0, "int4": 0.17, "elias:3": 0.15, "elias:2": 0.29}
#: Those tasks have two or four ranks. On more hosts, Elias needs this multiple of its extra steps, as measured against
#: two. Those of int4 do not grow.
HOST_FACTORS = {4: 1.0, 8: 2.0, 32: 2.1}
LOW_RANK = "lowrank:0.5"  # It costs far more computation, so it is only suggested.
LOW_RANK_LOSS = (
    "up to 2 % above the dense loss on transformers of width 256 and more, and about 8 % on small models and on tables"
)
EXACT_WORTH = 0.03  # Exact gradients are worth a run that is so much longer.
#: By the bytes of an element. Unless some codec is so many times as fast as none, the processors are the limit and not
#: the link. On unlimited links between crowded hosts, codecs gain up to 1.9 and 1.3 by sparing the network stack.
WORTHWHILE = {4: 2.1, 2: 1.35}


class Choice(NamedTuple):
    """The arguments of DistributedOptimizer that train in the same way."""

    codec: str
    error_reset: bool = False

    def __str__(self) -> str:
        return f'codec="{self.codec}"' + ", error_reset=True" * self.error_reset


AVERAGING = tuple(map(Choice, EXTRA_STEPS))
RESETTING = tuple(Choice(codec, True) for codec in ("int4", "tiles:0.12", "tiles:0.06", "tiles:0.03", "tiles:0.015"))
#: Keras's checkpoints store a place in this, so new choices go at the end.
CHOICES = (*AVERAGING[:3], *RESETTING, *AVERAGING[3:])


def is_muon(optimizer: Any) -> bool:
    """Muon has many implementations. They are known by a class's name, or by the usual flag of their groups."""
    names = [kind.__name__.lower() for kind in type(optimizer).__mro__]
    groups = getattr(optimizer, "param_groups", ())
    return any("muon" in name for name in names) or any(group.get("use_muon") for group in groups)


def extra_steps_on(hosts: int, *, has_muon: bool = False) -> Mapping[str, float]:
    """A host's ranks add their gradients before they encode, so only hosts count. More than 32 count as 32."""
    factor = float(np.interp(math.log2(hosts), np.log2(list(HOST_FACTORS)), list(HOST_FACTORS.values())))
    few = MUON_EXTRA_STEPS if has_muon else EXTRA_STEPS
    return {codec: extra * (factor if codec.startswith("elias") else 1) for codec, extra in few.items()}


def cost_of(codec: str, step: float, extra_steps: Mapping[str, float] = EXTRA_STEPS) -> float:
    """The seconds in which it makes the progress of one dense step, if its own take so long."""
    return step if codec == NONE else step * (1 + extra_steps[codec] + EXACT_WORTH)


def best_of(steps: Mapping[str, float], extra_steps: Mapping[str, float] = EXTRA_STEPS) -> str:
    """steps: the seconds of a step with some of the codecs."""
    return min(steps, key=lambda codec: cost_of(codec, steps[codec], extra_steps))
