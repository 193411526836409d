"""Lets ranks with fewer batches, or one that stops, finish an epoch with the others, as torch's Join does.

Every step begins with a small allreduce of the ranks' batch sizes. A rank that has left its training loop reports 0,
and takes an idle step, with zero gradients. The epoch is over when all ranks report 0. The ranks cannot count their
batches in advance, since a generator has no length and any callback may stop training. After an epoch with idle steps,
the ranks broadcast any weights and optimizer state that have come to differ in their last bits.
"""

from collections.abc import Callable
from typing import Any

import keras
import numpy as np

from ..comm import Communicator
from .host_call import BACKEND


class Join:
    """Exchanges the ranks' batch sizes and stop requests in every step.

    on_stop: is called when another rank wants to stop. Outside of fit() it is None, and no message is sent.
    """

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self.on_stop: Callable[[], None] | None = None
        self.answer: np.ndarray | None = None  # A rank that has left its loop knows this before the step.
        self.has_idle_ranks = False
        self._work: Any = None
        # TensorFlow knows the size only when the step runs, and a nested tf.function may capture only a variable.
        self.batch_size: Any = keras.Variable(1, dtype="int64", trainable=False) if BACKEND == "tensorflow" else 1

    def set_batch_size(self, size: Any) -> None:
        if BACKEND == "tensorflow":
            self.batch_size.assign(keras.ops.cast(size, "int64"))
        else:
            self.batch_size = size

    def announce(self, size: int, *, stops: bool = False) -> Any:
        """Starts the allreduce of this step's batch sizes and stop requests, and returns its Work.

        Its result is [largest batch size, -smallest batch size, whether any rank stops].
        """
        return self._comm.allreduce(np.array([size, -size, stops], np.int64), "max", wait=False)

    def end(self) -> None:
        """Ends the epoch's exchanges, and drops any unread result, which must not stop the next fit()."""
        self.on_stop = self._work = None

    def weight(self, size: int, *, is_overlapped: bool) -> float:
        """Returns the weight of this rank's gradient, so that the mean over ranks is the global batch's gradient.

        size: this rank's batch size.
        is_overlapped: the step must not wait for other ranks, as under error reset. The weight is then 1, and stop
            requests are read from the previous step's allreduce.
        """
        self.has_idle_ranks = False
        if self.on_stop is None:
            return 1.0
        answer, size = self.answer, 0 if self.answer is not None else max(size, 1)
        if answer is None and is_overlapped:
            work, self._work = self._work, self.announce(size)
            answer = work.result() if work else np.zeros(3)
        elif answer is None:
            answer = self._comm.allreduce(np.array([size, -size, False], np.int64), "max")
        self.has_idle_ranks = not (is_overlapped or answer[1])
        if answer[2]:
            self.on_stop()
        if is_overlapped or answer[0] == -answer[1]:
            return 1.0
        return size * self._comm.size / int(self._comm.allreduce(np.array([size]))[0])


def note_batch_sizes(model: Any, joins: list[Join]) -> None:
    """Wraps the model's train_step so that it tells `joins` each batch's size, which an optimizer does not see."""
    if getattr(model.train_step, "joins", None) == joins:
        return
    step = getattr(model.train_step, "plain", model.train_step)

    def train_step(*arguments: Any) -> Any:
        first = next((x for x in keras.tree.flatten(arguments[-1]) if len(getattr(x, "shape", ()) or ())), None)
        for join in joins if first is not None else ():
            join.set_batch_size(keras.ops.shape(first)[0])
        return step(*arguments)

    vars(train_step).update(plain=step, joins=joins)
    vars(model).update(train_step=train_step, train_function=None)
