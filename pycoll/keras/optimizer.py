"""Makes a Keras optimizer average its gradients. Its class stays, so a saved model loads without pycoll."""

from __future__ import annotations

import functools
import sys
import warnings
from collections.abc import Sequence
from contextlib import nullcontext
from typing import Any

import keras
import numpy as np
from keras import ops

from ..arguments import check_flag
from ..comm import Communicator, init
from ..deprecated import level_of_program
from ..errors import InvalidArgument
from ..messages.agreement import agreement, all_equal, extremes_of
from ..optim.checks.divergence import INTERVAL, Checksums
from ..optim.compression.sparse_warning import warn_if_sparse
from .checkpoint import Saved
from .gradients import WHO, GradientMean
from .host_call import BACKEND, HostCall, is_traced, spec_of
from .replicas import Replicas, name_of

_METHODS = ("build", "apply", "stateless_apply", "finalize_variable_values")
_LossScale = keras.optimizers.LossScaleOptimizer


def distribute(
    optimizer: Any,
    named_parameters: None = None,
    comm: Communicator | None = None,
    *,
    codec: Any = None,
    error_reset: bool = False,
    **unsupported: Any,
) -> Any:
    """DistributedOptimizer() for Keras. Returns the same optimizer. Collective."""
    comm = init() if comm is None else comm
    with agreement(comm, WHO) as facts:
        if named_parameters is not None or unsupported:
            got = next(iter(unsupported), "named_parameters")
            raise InvalidArgument(f"{WHO}: got {got} with a Keras optimizer, wanted only comm, codec and error_reset")
        if wrapper_of(optimizer) or wrapper_of(getattr(optimizer, "inner_optimizer", None)):
            raise InvalidArgument(f"{WHO}: got an optimizer that is distributed already, wanted a plain one")
        if keras.distribution.distribution() or (BACKEND == "tensorflow" and _tf().distribute.has_strategy()):
            raise InvalidArgument(f"{WHO}: a Keras distribution or a strategy averages gradients already, wanted none")
        check_flag(WHO, "error_reset", error_reset)
        mean = GradientMean(codec, error_reset)
        facts.update(optimizer=type(optimizer).__name__, codec=repr(codec), error_reset=error_reset)
        inner = getattr(optimizer, "inner_optimizer", optimizer)
        facts["gradient_accumulation_steps"] = str(inner.gradient_accumulation_steps)
        facts.update({name: str(getattr(optimizer, name, None)) for name in ("initial_scale", "dynamic_growth_steps")})
    _watch_loss_scaling()
    Wrapper(Replicas(comm, mean)).attach(optimizer)
    return optimizer


def wrapper_of(optimizer: Any) -> Wrapper | None:
    """None for anything but a distributed optimizer."""
    wrapper = getattr(getattr(optimizer, "build", None), "__self__", None)
    return wrapper if isinstance(wrapper, Wrapper) else None


@functools.cache
def _watch_loss_scaling() -> None:
    """Gradients must be averaged before a LossScaleOptimizer sees them, or a rank that overflows would skip alone."""
    construct = _LossScale.__init__

    @functools.wraps(construct)
    def checked(self: Any, inner_optimizer: Any, *args: Any, **kwargs: Any) -> None:
        wrapper = wrapper_of(inner_optimizer) or getattr(inner_optimizer, "pycoll_wrapper", None)
        if wrapper and kwargs.get("name") != "loss_scale_optimizer":  # compile() adds one by that name.
            raise InvalidArgument(
                f"{WHO}: rank {wrapper.replicas.comm.rank} got LossScaleOptimizer({WHO}(...)), wanted "
                f"{WHO}(LossScaleOptimizer(...)), so that all ranks skip the same steps"
            )
        construct(self, inner_optimizer, *args, **kwargs)
        if wrapper_of(inner_optimizer):
            for name in (*_METHODS, "pycoll"):
                delattr(inner_optimizer, name)
            inner_optimizer.pycoll_wrapper = wrapper  # The model may be compiled with it again.
        if wrapper:
            wrapper.attach(self)

    _LossScale.__init__ = checked


def _tf() -> Any:
    return sys.modules["tensorflow"]


class Wrapper:
    """Its four public methods replace those of the optimizer, which they call."""

    def __init__(self, replicas: Replicas) -> None:
        self.replicas, self._mean, self._comm = replicas, replicas.mean, replicas.comm
        self.trained: list[Any] = []  # the optimizer's variables, if it was not built before
        self._has_started = self._is_inside = self.has_stepped = False
        self._handled: BaseException | None = None  # The program may train within an `except` block.
        self._checksums = Checksums(WHO)
        self._before_update, self._after_update = HostCall(), HostCall()

    def attach(self, optimizer: Any) -> None:
        self._optimizer, self._plain = optimizer, {name: getattr(optimizer, name) for name in _METHODS}
        for name in _METHODS:
            setattr(
                optimizer, name, getattr(self, name) if self._comm.size > 1 or name == "build" else self._plain[name]
            )
        if BACKEND == "torch" and self._comm.size > 1:
            optimizer.apply = sys.modules["torch"].compiler.disable(self.apply)
        elif BACKEND == "tensorflow" and self._comm.size > 1:
            optimizer.apply = _tf().autograph.experimental.do_not_convert(self.apply)
        optimizer.pycoll = Saved(self.replicas.save, self.replicas.load)

    def start(self, weights: Sequence[Any], epoch: int | None = None) -> None:
        """Gives all ranks rank 0's weights and optimizer state, also from within the first trace of a step."""
        with _tf().init_scope() if BACKEND == "tensorflow" else nullcontext():
            self.replicas.start([*weights, *self._optimizer.variables], epoch)
        self._has_started = True

    def build(self, variables: Sequence[Any]) -> None:
        if self._optimizer.built:
            return self._plain["build"](variables)
        self._plain["build"](variables)
        self._optimizer.built, self.trained = True, list(variables)
        self.replicas.set_sizes(self.trained)
        self.start(self.trained)
        self._has_started = False  # A checkpoint may still be loaded.
        return None

    def apply(self, grads: Sequence[Any], trainable_variables: Sequence[Any] | None = None) -> None:
        if self._is_inside or not len(grads):
            return self._plain["apply"](grads, trainable_variables)
        variables = self.trained if trainable_variables is None else list(trainable_variables)
        if variables and not self._optimizer.built:
            self.build(variables)
        self.trained = self.trained or variables
        places = {_identity(variable): key for key, variable in enumerate(self.trained)}
        keys = [places.get(_identity(variable), -1) for variable in variables]
        if len(keys) != len(grads) or -1 in keys:
            raise InvalidArgument(
                f"{WHO}: rank {self._comm.rank} got {len(grads)} gradients, wanted each with a variable for which the "
                "optimizer was built; build it after wrapping it"
            )
        if not self._has_started and not (BACKEND == "jax" and is_traced(grads)):
            self.start(self.trained)
            # TensorFlow initializes the variables that a trace has made after it, and then traces again.
            self._has_started = not is_traced(grads)
        means, resets = self._average(dict(zip(keys, grads, strict=True)), self.trained, self._optimizer.variables)
        self._plain["apply"](means, trainable_variables)

        def correct() -> None:
            for variable, correction in zip(self.trained, self._corrections(self.trained), strict=True):
                variable.assign_add(correction)

        if resets is not None:
            ops.cond(resets, correct, lambda: None)
        return None

    def stateless_apply(self, optimizer_variables: Any, grads: Any, trainable_variables: Any) -> Any:
        means, resets = self._average(dict(enumerate(grads)), trainable_variables, optimizer_variables)
        self._is_inside = True  # Most optimizers call apply() from here.
        try:
            weights, state = self._plain["stateless_apply"](optimizer_variables, means, trainable_variables)
        finally:
            self._is_inside = False

        def corrected() -> list[Any]:
            return [x + correction for x, correction in zip(weights, self._corrections(weights), strict=True)]

        return weights if resets is None else ops.cond(resets, corrected, lambda: list(weights)), state

    def finalize_variable_values(self, var_list: Sequence[Any]) -> None:
        """fit() ends with it, so it is where ranks without a SyncCallback learn that one had fewer batches."""
        if self.replicas.error:  # JAX has wrapped it in another type.
            raise self.replicas.error
        self._plain["finalize_variable_values"](var_list)
        if BACKEND == "jax" and sys.exc_info()[1] not in (None, self._handled):  # A fit() that fails calls it too.
            return
        if not self.has_stepped:
            sentence = "has averaged no gradient; if the model had trained before it was wrapped, compile it again"
            warnings.warn(f"{WHO}: {sentence}", RuntimeWarning, level_of_program())
        self.replicas.synchronize(self.trained or var_list, [])

    def _average(self, given: dict[int, Any], weights: Sequence[Any], state: Sequence[Any]) -> tuple[list[Any], Any]:
        """The mean gradients, and whether error reset follows the update: a tensor, or None if it never does."""
        optimizer, mean = self._optimizer, self._mean
        inner = getattr(optimizer, "inner_optimizer", optimizer)
        values = dict(zip(map(id, optimizer.variables), state, strict=True))
        iteration = ops.convert_to_tensor(values[id(inner.variables[0])])  # `iterations` counts only updates.
        scale = ops.convert_to_tensor(values[id(optimizer.dynamic_scale)] if inner is not optimizer else 1.0)
        if not self.has_stepped and not mean.auto:
            warn_if_sparse(WHO, self._comm.rank, mean.how, weights)
        self.has_stepped, self._handled = True, sys.exc_info()[1]
        self.replicas.set_sizes(weights)

        # Without a graph, each rank's Python may have used other variables. Their gradients count as zeros.
        is_eager = not is_traced([iteration, *given.values()])
        is_used = np.array([gradient is not None for gradient in given.values()], np.int64)
        dense, results = {}, dict.fromkeys(given)
        for key, gradient in given.items():
            if BACKEND == "tensorflow" and isinstance(gradient, _tf().IndexedSlices):
                results[key] = self._average_slices(gradient, weights[key].shape)
            elif gradient is not None or is_eager:
                dense[key] = _widened(ops.zeros(*spec_of(weights[key])) if gradient is None else gradient)

        def on_host(inputs: list[np.ndarray], outputs: list[np.ndarray]) -> None:
            self._has_started = True
            step, scale, sums = int(inputs[0]), float(inputs[1]), inputs[2]
            gradients, means = dict(zip(dense, inputs[3:], strict=True)), dict(zip(dense, outputs[1:], strict=True))
            steps = inner.gradient_accumulation_steps or 1
            may_skip = inner is not optimizer and (bool(mean.how) or steps > 1 or mean.resets)
            if self._overflows(step, sums, is_used if is_eager else None, gradients if may_skip else None):
                for each in means.values():  # The step is skipped, and nothing of it may stay in the residuals.
                    each[...] = np.nan
            else:
                with self.replicas.explaining(f"in step {step}"):
                    mean.average(gradients, means, scale, is_update=(step + 1) % steps == 0)
            outputs[0][...] = mean.resets

        def checksums() -> Any:
            return ops.stack([ops.cast(ops.sum(ops.view(ops.cast(x, "float32"), "int32")), "int32") for x in weights])

        sums = ops.cond(iteration % INTERVAL == 0, checksums, lambda: ops.zeros(len(weights), "int32"))
        specs = [((), "int32"), *map(spec_of, dense.values())]
        resets, *means = self._before_update(on_host, [iteration, scale, sums, *dense.values()], specs)
        results |= {key: ops.cast(each, spec_of(weights[key])[1]) for key, each in zip(dense, means, strict=True)}
        averaged = [each if used else None for each, used in zip(results.values(), is_used, strict=True)]
        return averaged, resets > 0 if mean.auto or mean.always_resets else None

    def _overflows(self, step: int, sums: np.ndarray, is_used: np.ndarray | None, gradients: Any) -> bool:
        """Exchanges what is due: the replica check, `is_used` in place, and whether `gradients` overflow anywhere."""
        is_due = step % INTERVAL == 0 and not self._mean.reset.shared and self._checksums.is_on
        if not is_due and is_used is None and gradients is None:
            return False
        names = map(name_of, self.trained) if self.trained else (f"variable {i}" for i in range(len(sums)))
        own = dict(zip(names, sums.tolist(), strict=False)) if is_due else {}
        overflows = gradients is not None and not all(np.isfinite(x).all() for x in gradients.values())
        extremes = extremes_of(list(own.values()))
        message = np.concatenate([extremes, [overflows], np.empty(0, np.int64) if is_used is None else is_used])
        with self.replicas.explaining(f"in step {step}"):
            self._comm.allreduce(message, "max")
        if is_used is not None:
            is_used[:] = message[len(extremes) + 1 :]
        if not all_equal(message[: len(extremes)]):
            self._checksums.report(self._comm, own)
        return bool(message[len(extremes)])

    def _average_slices(self, gradient: Any, shape: Sequence[int]) -> Any:
        def on_host(indices: np.ndarray, rows: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
            with self.replicas.explaining("averaging a sparse gradient"):
                return self._mean.average_rows(indices, rows, shape[0])

        tf, inputs = _tf(), [gradient.indices, _widened(gradient.values)]
        indices, rows = tf.numpy_function(on_host, inputs, [x.dtype for x in inputs])
        rows = tf.cast(tf.ensure_shape(rows, (None, *shape[1:])), gradient.dtype)
        return tf.IndexedSlices(rows, tf.ensure_shape(indices, (None,)), gradient.dense_shape)

    def _corrections(self, weights: Sequence[Any]) -> list[Any]:
        def on_host(inputs: list[np.ndarray], outputs: list[np.ndarray]) -> None:
            with self.replicas.explaining("in a step"):
                self._mean.reset.advance(self._mean.reset_codec, inputs, outputs)

        inputs = [ops.cast(ops.convert_to_tensor(x), "float32") for x in weights]
        outputs = self._after_update(on_host, inputs, list(map(spec_of, inputs)))
        return [ops.cast(y, spec_of(x)[1]) for x, y in zip(weights, outputs, strict=True)]


def _identity(variable: Any) -> int:
    """Keras takes a variable of its own and TensorFlow's within it for the same."""
    return id(variable.value if BACKEND == "tensorflow" and isinstance(variable, keras.Variable) else variable)


def _widened(x: Any) -> Any:
    """NumPy cannot exchange bfloat16 with the frameworks."""
    return ops.convert_to_tensor(x) if spec_of(x)[1] == "float64" else ops.cast(ops.convert_to_tensor(x), "float32")
