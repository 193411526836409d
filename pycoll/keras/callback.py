"""The callback that makes all ranks see the same model and the same metrics.

It aims at the result of single-process training, and warns or raises where it cannot reproduce that. Keras tells a
callback neither the batch size, nor the other callbacks, nor what evaluate() returns. So this module wraps the model's
train_step and two methods of CallbackList.
"""

import functools
import time
import warnings
from typing import Any

import keras

from ..base.logger import level_of_program
from ..base.threads import once
from ..errors import InvalidArgument, MismatchError
from . import metrics
from .files import leave_one_writer
from .held import check_layers, check_losses, held_by
from .host_call import BACKEND
from .join import note_batch_sizes
from .optimizer import Wrapper, steps_of, wrapper_of


class SyncCallback(keras.callbacks.Callback):
    """Makes distributed fit() give the result of a single process. Pass it on all ranks, before the other callbacks.

    Before the first epoch, all ranks take rank 0's weights and optimizer state. Gradients are weighted by batch size,
    and ranks with fewer batches finish each epoch with the others. Metrics are those of all ranks' data, also in
    evaluate(). Any rank can stop training, and if Keras's callbacks on several ranks name the same file, only one rank
    writes it.
    """

    def __init__(self) -> None:
        super().__init__()
        _patch_callback_lists()
        self._all_callbacks: list[Any] = []  # all callbacks of the call
        self._final_callback = keras.callbacks.LambdaCallback(
            on_epoch_end=self._agree_on_stop, on_train_end=self._share_best_weights
        )
        self._has_started = self._is_in_batch_loop = self._evaluates_alone = False
        self._epoch_metrics: metrics.Results = {}
        self._epoch_logs: dict[str, Any] = {}

    def set_model(self, model: Any) -> None:
        super().set_model(model)
        self._layers_and_optimizers = dict(held_by(model, "model", set()))
        # The optimizer of compile() may be a LossScaleOptimizer around another that the model holds.
        found = filter(
            None, map(wrapper_of, [*self._layers_and_optimizers.values(), getattr(model, "optimizer", None)])
        )
        self._wrappers: list[Wrapper] = list({wrapper.replicas: wrapper for wrapper in found}.values())
        if not self._wrappers:
            raise InvalidArgument("SyncCallback: got a model with a plain optimizer, wanted a DistributedOptimizer")
        self._replicas, self._comm = self._wrappers[0].replicas, self._wrappers[0].replicas.comm
        self._has_started = self._is_in_batch_loop = self._evaluates_alone = False
        if BACKEND == "tensorflow" and model.jit_compile and self._comm.size > 1:
            sentence = "SyncCallback: TensorFlow's XLA cannot call pycoll, so the model runs with jit_compile=False"
            warnings.warn(sentence, UserWarning, level_of_program())
            model.jit_compile, model.train_function = False, None
        if not all(wrapper.has_stepped for wrapper in self._wrappers):
            model.train_function = None  # It may have been compiled before the optimizer was wrapped.
        if self._comm.size > 1:
            note_batch_sizes(model, [wrapper.replicas.join for wrapper in self._wrappers])

    def _build_optimizer(self) -> None:
        """Builds the optimizer now, since the TensorFlow backend would wait for the first step.

        Does nothing if it is already built on this rank.
        """
        model = self.model
        own, is_standard = wrapper_of(model.optimizer), type(model).train_step is keras.Model.train_step
        if own and model.built and not model.optimizer.built and (is_standard or own.is_built_elsewhere):
            model.optimizer.build(model.trainable_variables)

    def on_train_begin(self, logs: Any = None) -> None:
        self._has_started = False
        self._build_optimizer()
        with self._replicas.explaining("starting to train"):
            leave_one_writer(self._comm, self._all_callbacks)
        if self._final_callback not in self._all_callbacks:
            self._all_callbacks.append(self._final_callback)

    def on_epoch_begin(self, epoch: int, logs: Any = None) -> None:
        model = self.model
        if not self._has_started:  # By now, other callbacks have restored their checkpoints.
            self._start_training(model, epoch)
        for wrapper in self._wrappers if self._comm.size > 1 else ():
            wrapper.replicas.join.on_stop = functools.partial(setattr, model, "stop_training", True)
        self._has_started = self._is_in_batch_loop = True

    def _start_training(self, model: Any, epoch: int) -> None:
        with self._replicas.explaining("starting to train"):
            gathered = self._comm.allgather_object((epoch, steps_of(self._wrappers[0].optimizer)))
        if odd_rank := next((rank for rank, each in enumerate(gathered) if each[0] != gathered[0][0]), 0):
            raise MismatchError(
                f"SyncCallback: the first epoch is {gathered[odd_rank][0]} on rank {odd_rank}, "
                f"but {gathered[0][0]} on rank 0; pass fit(initial_epoch=comm.broadcast_object(epoch)), "
                "or give BackupAndRestore to all ranks"
            )
        layers = [each for each in self._layers_and_optimizers.values() if isinstance(each, keras.Layer)]
        if self._comm.size > 1:
            check_losses(model)
            check_layers(self._comm, layers, is_resumed=gathered[0][1] > 0)
        self._plain_optimizers = {
            path: x
            for path, x in self._layers_and_optimizers.items()
            if not (isinstance(x, keras.Layer) or wrapper_of(x))
        }
        self._plain_optimizer_start_steps = {path: steps_of(x) for path, x in self._plain_optimizers.items()}
        normalizations = [each for each in layers if isinstance(each, keras.layers.Normalization)]
        before = [x.tobytes() for each in normalizations for x in each.get_weights()]
        for wrapper in self._wrappers:
            wrapper.model = model  # TensorFlow may make further weights in the first step.
            wrapper.start(model.weights)
        has_changed = before != [x.tobytes() for each in normalizations for x in each.get_weights()]
        if any(self._comm.allgather_object(has_changed)):
            for each in normalizations:  # They compute with copies, which compiled steps have as constants.
                each.finalize_state()
            model.test_function = model.predict_function = None
            model.make_train_function(force=True)

    def _check_plain_optimizers(self) -> None:
        """Raises InvalidArgument if an optimizer that is not wrapped has taken a step."""
        for path, optimizer in self._plain_optimizers.items() if self._comm.size > 1 else ():
            if steps_of(optimizer) != self._plain_optimizer_start_steps[path]:
                raise InvalidArgument(
                    f"SyncCallback: {path} is a plain optimizer, so the ranks' weights differ; wrap it in "
                    "DistributedOptimizer"
                )

    def _end_training_loop(self) -> None:
        self._is_in_batch_loop, model = False, self.model
        idle_steps = self._finish_with_others(model) if self._comm.size > 1 else 0
        for wrapper in self._wrappers:
            wrapper.synchronize(model.trainable_weights, model.non_trainable_weights, idle_steps)
        self._check_plain_optimizers()
        with self._replicas.explaining("at the end of an epoch"):
            self._epoch_metrics = metrics.combine(model, self._comm, may_be_same=False)

    def _finish_with_others(self, model: Any) -> int:
        """Takes zero-gradient steps until all ranks have ended the epoch, and returns the number of such steps.

        The steps of several optimizers may come in any order.
        """
        for wrapper in self._wrappers:  # JAX may still be running the last step.
            steps_of(wrapper.optimizer)
        pending, steps = dict.fromkeys(self._wrappers), 0
        while pending:
            for wrapper, work in list(pending.items()):
                join = wrapper.replicas.join
                with wrapper.replicas.explaining("at the end of an epoch"):
                    work = pending[wrapper] = work or join.announce(0, stops=model.stop_training)
                    if len(pending) > 1 and not work.done():
                        time.sleep(1e-4)
                        continue
                    answer = work.result()
                if answer[0]:
                    wrapper.take_idle_step(answer, model.trainable_variables)
                    pending[wrapper], steps = None, steps + 1
                else:
                    join.end()
                    del pending[wrapper]
        return steps

    def on_test_begin(self, logs: Any = None) -> None:
        if self._is_in_batch_loop:
            self._end_training_loop()
        elif not self._has_started and self._comm.size > 1:
            self._evaluates_alone = not self._replicas.all_evaluate()
            if not self._evaluates_alone:
                self._build_optimizer()

    def _merge_evaluation(self, logs: dict[str, Any]) -> None:
        if not self._evaluates_alone:
            with self._replicas.explaining("at the end of an evaluation"):
                metrics.merge_logs(self._comm, logs, metrics.combine(self.model, self._comm, may_be_same=True))

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        if self._is_in_batch_loop:
            self._end_training_loop()
        model, self._epoch_logs = self.model, {} if logs is None else logs
        rate = float(keras.ops.convert_to_numpy(getattr(model.optimizer, "learning_rate", 0.0)))
        with self._replicas.explaining("at the end of an epoch"):
            gathered = self._comm.allgather_object((f"{rate:.6g}", getattr(model, "stop_training", False)))
            metrics.merge_logs(self._comm, self._epoch_logs, self._epoch_metrics)
        if odd_rank := next((rank for rank, each in enumerate(gathered) if each[0] != gathered[0][0]), 0):
            raise MismatchError(
                f"SyncCallback: the learning rate is {gathered[odd_rank][0]} on rank {odd_rank}, "
                f"but {gathered[0][0]} on rank 0; wanted SyncCallback before the callbacks that read metrics"
            )
        model.stop_training = any(each[1] for each in gathered)

    def on_train_end(self, logs: Any = None) -> None:
        self._has_started = False
        if logs:
            logs.update({name: self._epoch_logs[name] for name in logs.keys() & self._epoch_logs.keys()})

    def _agree_on_stop(self, epoch: int, logs: Any) -> None:
        """Sets model.stop_training on all ranks if any rank has set it.

        It runs after the other callbacks, so it also keeps a rank from reading a file that another rank is still
        writing.
        """
        with self._replicas.explaining("at the end of an epoch"):
            self.model.stop_training = any(self._comm.allgather_object(self.model.stop_training))

    def _share_best_weights(self, logs: Any) -> None:
        restores = any(getattr(each, "restore_best_weights", False) for each in self._all_callbacks)
        with self._replicas.explaining("at the end of training"):
            if any(gathered := self._comm.allgather_object(restores)) and not all(gathered):
                self._replicas.equalize(self.model.weights, root=gathered.index(True))


@once
def _patch_callback_lists() -> None:
    """Patches CallbackList, so that SyncCallback sees the other callbacks and can change what evaluate() returns.

    Keras tells a callback nothing of the other callbacks, and gives it only a copy of the logs that evaluate() returns.
    """
    lists = keras.callbacks.CallbackList
    set_model, on_test_end = lists.set_model, lists.on_test_end

    def set_model_and_list(self: Any, model: Any) -> None:
        for each in self.callbacks:
            if isinstance(each, SyncCallback):
                each._all_callbacks = self.callbacks
        set_model(self, model)

    def on_test_end_with_merge(self: Any, logs: Any = None) -> None:
        if found := [each for each in self.callbacks if isinstance(each, SyncCallback)]:
            found[0]._merge_evaluation({} if logs is None else logs)
        on_test_end(self, logs)

    lists.set_model, lists.on_test_end = set_model_and_list, on_test_end_with_merge
