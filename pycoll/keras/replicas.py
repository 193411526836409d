"""Keeps the ranks' models equal between steps: at the start of training and after each epoch.

All of it is collective.
"""

import math
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import keras
import numpy as np

from ..comm import Communicator
from ..errors import Error, MismatchError
from ..runtime.messages.agreement import agreement
from . import checkpoint
from .gradients import CALLER, GradientMean
from .held import warn
from .host_call import spec_of
from .join import Join

_EVALUATION_TIMEOUT = 30.0  # seconds


def name_of(variable: Any) -> str:
    return str(getattr(variable, "path", variable.name))


class Replicas:
    """Synchronizes the ranks' copies of the model and the optimizer state.

    It owns a duplicate of the communicator, since JAX runs a step concurrently with the program's own calls.
    """

    def __init__(self, comm: Communicator, mean: GradientMean) -> None:
        self.comm, self.mean = comm.dup(), mean
        mean.connect(self.comm)
        self.join, self._evaluation_comm = Join(self.comm), comm.dup()
        self.is_inside = False  # The optimizer is calling itself, or the one that it holds.
        self.is_rounded = False  # The replica check has found that the ranks' weights differ by rounding.
        self.error: Error | None = None
        self._has_loaded_own_state = False
        self._sizes: list[int] = []  # of the trained variables, once they are known
        self._pending_state: checkpoint.State | None = None  # This was loaded before the sizes were known.

    @contextmanager
    def explaining(self, what: str) -> Iterator[None]:
        """Returns a context that adds `what`, a phrase for this rank's activity, to the errors of its collectives.

        After an error, collectives of different steps could be matched with each other, so every later context raises
        the same error.
        """
        if self.error:
            raise self.error
        try:
            yield
        except Error as error:
            hint = ", but another rank was not; without SyncCallback, all need the same number of batches"
            hint *= isinstance(error, MismatchError)
            error.args = (f"{CALLER}: rank {self.comm.rank} was {what}{hint}: {error}",)
            self.error = error
            self.comm.close()
            self.mean.reset.close()
            raise

    def all_evaluate(self) -> bool:
        """Returns whether all ranks are calling evaluate(), which it tests by a barrier with a short timeout.

        Programs may evaluate on one rank alone, even after the others have exited. A timeout makes a communicator
        unusable, so the barrier runs on a separate one.
        """
        seconds = min(_EVALUATION_TIMEOUT, self.comm.timeout / 4)
        try:
            for _ in range(2):  # Only the second one fails on a rank that comes just after the others' timeout.
                self._evaluation_comm.barrier(timeout=seconds)
        except Error as error:
            self._evaluation_comm.close()
            warn(f"not all ranks called evaluate(), so from now on it gives a rank's own metrics: {error}")
            return False
        return True

    def save(self) -> checkpoint.State:
        return self._pending_state or checkpoint.state_of(self.mean, self.comm) | {"sizes": self._sizes}

    def load(self, state: checkpoint.State) -> None:
        self._has_loaded_own_state = checkpoint.load(self.mean, self.comm, state, self._sizes)
        self._pending_state = None if self._sizes else state

    def set_sizes(self, trained: Sequence[Any]) -> None:
        """Records the trained variables' sizes, and loads a checkpoint state that was waiting for them.

        The sizes show whether the saved residuals belong to the same variables.
        """
        self._sizes = [math.prod(variable.shape) for variable in trained]
        if self._pending_state:
            self.load(self._pending_state)

    def start(self, variables: Sequence[Any]) -> None:
        """Broadcasts rank 0's variables at the start of training.

        If all ranks resume error reset from their own checkpoints, each keeps its own values instead.
        """
        comm, mean = self.comm, self.mean
        own = mean.store.step, mean.reset.step, self._has_loaded_own_state and bool(mean.reset.shared)
        with self.explaining("starting to train"):
            gathered = comm.allgather_object(own)
        with agreement(comm, CALLER) as facts:
            facts.update({f"variable {i}": str(spec_of(variable)) for i, variable in enumerate(variables)})
        with self.explaining("starting to train"):
            if len({each[:2] for each in gathered}) > 1:
                state = comm.broadcast_object(self.save() if comm.rank == 0 else None)
                self.load(state)
            elif all(each[2] for each in gathered):
                return
            mean.reset.restart([])
            self.equalize(variables, root=0)
        if mean.auto:
            mean.auto.restart()

    def synchronize(self, trained: Sequence[Any], others: Sequence[Any], state: Sequence[Any], idle_steps: int) -> None:
        """Makes the ranks' models equal after an epoch, by averaging `others` and any updates that are still unsent.

        others: the non-trainable variables, such as running statistics.
        state: the optimizer's variables.
        idle_steps: the number of steps that this rank took without a batch. They are not compiled, and may round
            differently.
        """
        mean = self.mean
        for variable in trained[:1]:  # JAX may still be running the last step.
            keras.ops.convert_to_numpy(variable)
        with self.explaining("at the end of an epoch"):
            mean.reset.wait()
            commons, idle = zip(*self.comm.allgather_object((mean.is_common, idle_steps)), strict=True)
            moving_averages = [variable for variable in state if variable.name.endswith("_average")]
            self.equalize([*others, *([*trained, *moving_averages] if mean.reset.shared else ())], root=None)
            if (any(idle) or self.is_rounded) and not mean.reset.shared:
                self.equalize([*trained, *state], root=idle.index(min(idle)))
            if mean.reset.shared:
                mean.reset.restart([keras.ops.convert_to_numpy(variable) for variable in trained])
            if not all(commons):
                mean.share()
        self._has_loaded_own_state = self.is_rounded = False

    def equalize(self, variables: Sequence[Any], *, root: int | None) -> None:
        """Sets the variables to their values on rank `root`, or, if `root` is None, to their means over ranks.

        Only variables that differ between ranks are sent. Without a root, non-float variables take rank 0's values.
        """
        sums = np.array(
            [zlib.crc32(_to_numpy(variable).reshape(-1).view(np.uint8).data) for variable in variables], np.int64
        )
        gathered = self.comm.allgather(sums).reshape(self.comm.size, -1) if len(sums) else sums[None]
        for i in np.flatnonzero((gathered != gathered[0]).any(axis=0)).tolist():
            values = _to_numpy(variables[i])
            if root is None and keras.backend.is_float_dtype(variables[i].dtype):
                self.comm.allreduce(values, "avg")
            else:
                self.comm.broadcast(values.reshape(-1).view(np.uint8), root or 0)
            variables[i].assign(values)


def _to_numpy(variable: Any) -> np.ndarray:
    return np.array(keras.ops.convert_to_numpy(variable), order="C")
