"""What the ranks do between steps: start from the same state, and return to it. All of it is collective."""

from __future__ import annotations

import math
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import keras
import numpy as np

from ..comm import Communicator
from ..errors import Error, MismatchError
from ..messages.agreement import agreement
from . import checkpoint
from .gradients import WHO, GradientMean
from .host_call import spec_of


def name_of(variable: Any) -> str:
    return str(getattr(variable, "path", variable.name))


class Replicas:
    """Owns the optimizer's communicator, which is a duplicate, since JAX runs a step beside the program's own calls."""

    def __init__(self, comm: Communicator, mean: GradientMean) -> None:
        self.comm, self.mean = comm.dup(), mean
        mean.connect(self.comm)
        self.error: Error | None = None
        self._has_own_state = False
        self._sizes: list[int] = []  # of the trained variables, once they are known
        self._waiting: checkpoint.State | None = None  # It was loaded before that.

    @contextmanager
    def explaining(self, what: str) -> Iterator[None]:
        """Explains the errors of collectives. After one, later calls could pair the wrong steps, so they raise it."""
        if self.error:
            raise self.error
        try:
            yield
        except Error as error:
            hint = ", but another rank was not; all need the same number of batches" * isinstance(error, MismatchError)
            error.args = (f"{WHO}: rank {self.comm.rank} was {what}{hint}: {error}",)
            self.error = error
            self.comm.close()
            self.mean.reset.close()
            raise

    def save(self) -> checkpoint.State:
        return self._waiting or checkpoint.state_of(self.mean, self.comm) | {"sizes": self._sizes}

    def load(self, state: checkpoint.State) -> None:
        self._has_own_state = checkpoint.load(self.mean, self.comm, state, self._sizes)
        self._waiting = None if self._sizes else state

    def set_sizes(self, trained: Sequence[Any]) -> None:
        """Residuals are saved by position, so they fit only the same trained variables."""
        self._sizes = [math.prod(variable.shape) for variable in trained]
        if self._waiting:
            self.load(self._waiting)

    def start(self, variables: Sequence[Any], epoch: int | None) -> None:
        """Gives all ranks rank 0's values, unless they resume error reset, in which each has its own."""
        comm, mean = self.comm, self.mean
        own = mean.store.step, mean.reset.step, self._has_own_state and bool(mean.reset.shared)
        with self.explaining("starting to train"):
            every = comm.allgather_object(own)
        with agreement(comm, WHO) as facts:
            facts["the first epoch, which all ranks must restore alike,"] = str(epoch)
            facts.update({f"variable {i}": str(spec_of(variable)) for i, variable in enumerate(variables)})
        with self.explaining("starting to train"):
            if len({each[:2] for each in every}) > 1:
                state = comm.broadcast_object(self.save() if comm.rank == 0 else None)
                self.load(state)
            elif all(each[2] for each in every):
                return
            mean.reset.restart([])
            self._equalize(variables, averages=False)
        if mean.auto:
            mean.auto.restart()

    def synchronize(self, trained: Sequence[Any], others: Sequence[Any]) -> None:
        """Averages the statistics among `others`, and what the ranks have not sent to each other."""
        mean = self.mean
        for variable in trained[:1]:  # JAX may still be running the last step.
            keras.ops.convert_to_numpy(variable)
        with self.explaining("at the end of an epoch"):
            mean.reset.wait()
            is_common = all(self.comm.allgather_object(mean.is_common))
            self._equalize([*others, *(trained if mean.reset.shared else ())], averages=True)
            if mean.reset.shared:
                mean.reset.restart([keras.ops.convert_to_numpy(variable) for variable in trained])
            if not is_common:
                mean.share()
        self._has_own_state = False

    def _equalize(self, variables: Sequence[Any], *, averages: bool) -> None:
        """Only those that differ are sent, so frozen layers and equal seeds cost no traffic."""
        sums = np.array(
            [zlib.crc32(_values(variable).reshape(-1).view(np.uint8).data) for variable in variables], np.int64
        )
        every = self.comm.allgather(sums).reshape(self.comm.size, -1) if len(sums) else sums[None]
        for i in np.flatnonzero((every != every[0]).any(axis=0)).tolist():
            values = _values(variables[i])
            if averages and keras.backend.is_float_dtype(variables[i].dtype):
                self.comm.allreduce(values, "avg")
            else:
                self.comm.broadcast(values.reshape(-1).view(np.uint8))
            variables[i].assign(values)


def _values(variable: Any) -> np.ndarray:
    return np.array(keras.ops.convert_to_numpy(variable), order="C")
