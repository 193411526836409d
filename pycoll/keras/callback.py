"""The callback that makes all ranks see the same model and the same metrics."""

from __future__ import annotations

import numbers
import warnings
from typing import Any

import keras
import numpy as np

from ..deprecated import level_of_program
from ..errors import InvalidArgument, MismatchError
from .host_call import BACKEND
from .optimizer import Wrapper, wrapper_of


class SyncCallback(keras.callbacks.Callback):
    """Keeps the ranks of a model with a DistributedOptimizer alike. Pass it to fit() on all ranks, before the others.

    Before the first epoch, all ranks take rank 0's weights and optimizer state. After each, they average BatchNorm's
    statistics, residuals and metrics, so that early stopping, schedules and checkpoints see the same on all ranks.
    """

    def __init__(self) -> None:
        super().__init__()
        self._has_started = self._is_due = self._lacks_weights = False

    def set_model(self, model: Any) -> None:
        super().set_model(model)
        if not self._wrappers():
            raise InvalidArgument("SyncCallback: got a model with a plain optimizer, wanted a DistributedOptimizer")
        if BACKEND == "tensorflow" and model.jit_compile and self._wrappers()[0].replicas.comm.size > 1:
            sentence = "SyncCallback: TensorFlow's XLA cannot call pycoll, so the model runs with jit_compile=False"
            warnings.warn(sentence, UserWarning, level_of_program())
            model.jit_compile, model.train_function = False, None
        if not all(wrapper.has_stepped for wrapper in self._wrappers()):
            model.train_function = None  # It may have been compiled before the optimizer was wrapped.

    def on_train_begin(self, logs: Any = None) -> None:
        self._has_started = False

    def on_epoch_begin(self, epoch: int, logs: Any = None) -> None:
        if not self._has_started:  # By now, other callbacks have restored their checkpoints.
            for wrapper in self._wrappers():
                wrapper.start(self.model.weights, epoch)
            self._lacks_weights = not self.model.built
        self._has_started = self._is_due = True

    def on_train_batch_begin(self, batch: int, logs: Any = None) -> None:
        if self._lacks_weights and self.model.built:  # TensorFlow makes them in the first step, frozen ones too.
            self._lacks_weights = False
            for wrapper in self._wrappers():
                wrapper.start(self.model.weights)

    def on_test_begin(self, logs: Any = None) -> None:
        if not self._is_due:
            return
        self._is_due, model = False, self.model
        for wrapper in self._wrappers():
            wrapper.replicas.synchronize(wrapper.trained or model.trainable_weights, model.non_trainable_weights)

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        self.on_test_begin()
        model, replicas = self.model, self._wrappers()[0].replicas
        metrics = {name: x for name, x in (logs or {}).items() if isinstance(x, (numbers.Real, np.ndarray))}
        rate = float(keras.ops.convert_to_numpy(getattr(model.optimizer, "learning_rate", 0.0)))
        with replicas.explaining("at the end of an epoch"):
            every = replicas.comm.allgather_object((metrics, f"{rate:.6g}", model.stop_training))
        if (odd := next((rank for rank, each in enumerate(every) if each[1] != every[0][1]), None)) is not None:
            raise MismatchError(
                f"SyncCallback: the learning rate is {every[odd][1]} on rank {odd}, but {every[0][1]} on rank 0; "
                "wanted SyncCallback before the callbacks that read metrics"
            )
        model.stop_training = any(each[2] for each in every)
        for name in dict.fromkeys(name for each in every for name in each[0] if logs is not None):
            mean = np.mean([each[0][name] for each in every if name in each[0]], axis=0)
            logs[name] = mean if mean.ndim else float(mean)

    def _wrappers(self) -> list[Wrapper]:
        """A GAN has several optimizers as its attributes."""
        found = (wrapper_of(x) for x in vars(self.model).values() if isinstance(x, keras.optimizers.Optimizer))
        return list(dict.fromkeys(filter(None, found)))
