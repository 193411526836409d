"""The order in which backward passes produce gradients, which all ranks agree on and arrange their buckets by.

A round is one averaging of all gradients. In some rounds the ranks compare their orders, in an extra message of 8 bytes
per parameter. The result depends on no clock, so a run that resumes from a checkpoint changes its buckets in the same
steps.

The initial order is the reverse of the optimizer's parameters, and add_param_group() restarts the count of rounds. With
a codec, or on more than two ranks, results depend on the order, so state dicts store it. If a loaded order is not the
initial one, the first step after loading sends its gradients only after the backward pass.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

from ...comm import Communicator
from ...training.state.state_dicts import Entries
from ..parameters.parameter_set import ParameterSet
from . import Named

KEY, VERSION = "pycoll_bucket_order", 1  # These belong to the entry in a state dict.

# The rounds that are compared. The gaps are odd, so that they see both kinds of steps where two alternate.
_FIRST_COMPARED_ROUNDS, _COMPARISON_INTERVAL = (1, 2, 3, 6, 11, 20), 31
# A parameter that has lacked a gradient, got one, and lacked it again stays at the end. So the order settles.
_MAX_USAGE_CHANGES = 3
# New buckets take time, so they must start the average byte earlier by this share of a backward pass.
_MIN_GAIN = 0.01

Planner = Callable[[list[Named]], list[list[Named]]]
"""A function that divides ordered parameters into buckets, and returns each bucket's members in launch order."""


class OrderState(NamedTuple):
    """The agreed order of gradients, which is the same on all ranks.

    rounds: how often gradients have been averaged.
    forward: indices into the list of trained parameters. The last one gets its gradient first.
    changes: for each trained parameter, how often it began or ceased to lack a gradient on some rank.
    """

    rounds: int = 0
    forward: tuple[int, ...] = ()  # These are indices. As in a forward pass, the last gets its gradient first.
    changes: tuple[int, ...] = ()  # How often each began or ceased to lack a gradient on some rank. Odd: it lacks one.

    def extended(self, count: int) -> OrderState:
        """Returns this order extended to `count` parameters. The gradients of the new parameters are expected last."""
        known = set(self.forward)
        new = tuple(i for i in range(count) if i not in known)
        return OrderState(0 if new else self.rounds, new + self.forward, (*self.changes, *[0] * count)[:count])


class BucketOrder:
    """Tracks the order in which gradients arrive. It initially assumes the reverse of the optimizer's parameters."""

    def __init__(self, parameters: ParameterSet) -> None:
        self._parameters = parameters
        self.state = OrderState()
        self._loaded_state: OrderState | None = None
        self._message = np.empty((2, 0), np.int32)
        self._work: Any = None

    def add(self) -> None:
        """Extends the order by newly added parameters."""
        count = len(self._parameters.trained)
        self.state, self._loaded_state = (
            self.state.extended(count),
            self._loaded_state and self._loaded_state.extended(count),
        )

    def named(self) -> list[Named]:
        """Returns the trained parameters in the reverse of the agreed gradient order, which is what plan() expects."""
        return [self._parameters.trained[i] for i in self.state.forward]

    # A round. A repeated one calls post() and wait() again.

    def post(self, comm: Communicator, arrived: Sequence[torch.Tensor]) -> None:
        """Starts the all-reduce that compares the ranks' gradient orders, if one is due in this round. Collective.

        Call it after the last bucket's launch.

        arrived: this rank's parameters, in the order in which their gradients arrived.
        """
        self._work, number = None, self.state.rounds + 1
        if (
            comm.size == 1
            or (number % _COMPARISON_INTERVAL and number not in _FIRST_COMPARED_ROUNDS)
            or not self.state.forward
        ):
            return
        place_of = {id(parameter): place for place, parameter in enumerate(arrived, 1)}
        places = [place_of.get(id(parameter), 0) for _, parameter in self._parameters.trained]
        # A rank without a backward pass has no say.
        self._message = np.array([places, [bool(arrived) and not place for place in places]], np.int32)
        self._work = comm.allreduce(self._message, "max", wait=False)

    def wait(self) -> None:
        """Waits for the all-reduce that post() has started, if any. end_round() must still be called."""
        if self._work:
            self._work.wait()

    def end_round(self, planner: Planner) -> bool:
        """Adopts the gradient order that post() has found, if buckets then launch earlier. Returns whether it did."""
        rounds, forward, changes = self.state
        was_compared, self._work = self._work is not None, None
        self.state = OrderState(rounds + 1, forward, changes)
        if not (was_compared and self._message.any()):
            return False
        (places, lacking), trained = self._message.tolist(), self._parameters.trained
        changes = tuple(
            min(n + (n % 2 != lacks), _MAX_USAGE_CHANGES) for n, lacks in zip(changes, lacking, strict=True)
        )
        end = max(places) + 1
        ready = {
            id(p): (end if n % 2 else place) / end for (_, p), place, n in zip(trained, places, changes, strict=True)
        }
        seen = tuple(sorted(forward, key=lambda i: -ready[id(trained[i][1])]))
        before, after = (_mean_launch_time(planner([trained[i] for i in each]), ready) for each in (forward, seen))
        gains = before - after > _MIN_GAIN
        self.state = OrderState(rounds + 1, seen if gains else forward, changes)
        return gains

    # Checkpoints, which name parameters by their numbers in the wrapped optimizer's state dict.

    @property
    def next_state(self) -> OrderState:
        """The gradient order for the next round: the one from load() if there is one, and otherwise the current one."""
        return self._loaded_state or self.state

    def load(self, state: OrderState) -> None:
        """Stores a gradient order for take_loaded() to apply later, since averaging may be in progress."""
        self._loaded_state = state

    def take_loaded(self) -> None:
        """Applies the gradient order that load() has stored, if any. Call it before a round of averaging."""
        self.state, self._loaded_state = self.next_state, None

    def state_dict(self) -> dict[str, Any]:
        """Returns the gradient order, as a checkpoint stores it under the key "pycoll_bucket_order"."""
        (rounds, forward, changes), trained = self.next_state, self._parameters.trained
        number_of = {id(parameter): number for number, (_, parameter) in enumerate(self._parameters.named())}
        kept = [i for i in forward if id(trained[i][1]) in number_of]
        numbers = [number_of[id(trained[i][1])] for i in kept]
        return {"version": VERSION, "rounds": rounds, "parameters": numbers, "changes": [changes[i] for i in kept]}

    def read(self, entry: Entries) -> OrderState:
        """Validates a saved state_dict(), and returns the gradient order to pass to load().

        Raises InvalidArgument if the entry is damaged, or if a later release has written it.
        """
        named, trained = self._parameters.named(), self._parameters.trained
        numbers = entry.versioned(VERSION).wholes("parameters", 1 << 63)
        counts = entry.wholes("changes", _MAX_USAGE_CHANGES + 1)
        if not len(set(numbers)) == len(numbers) == len(counts):
            raise entry.wrong("parameters", f"{len(counts)} different numbers")
        index_of = {id(parameter): i for i, (_, parameter) in enumerate(trained)}
        indices = {number: index_of[id(p)] for number, (_, p) in enumerate(named) if id(p) in index_of}
        saved = {indices[number]: count for number, count in zip(numbers, counts, strict=True) if number in indices}
        changes = tuple(saved.get(i, 0) for i in range(len(trained)))
        return OrderState(entry.whole("rounds"), tuple(saved), changes).extended(len(trained))


def _mean_launch_time(planned: list[list[Named]], ready: dict[int, float]) -> float:
    """Returns the mean time at which the planned buckets would launch, weighted by their bytes.

    ready: each gradient's arrival time as a fraction of the backward pass, by its parameter's id.
    """
    start, total, weighted = 0.0, 0, 0.0
    for members in planned:
        start = max(start, *(ready[id(parameter)] for _, parameter in members))
        size = sum(parameter.numel() * parameter.element_size() for _, parameter in members)
        total, weighted = total + size, weighted + size * start
    return weighted / max(total, 1)
