"""Makes a Keras optimizer average its gradients. It keeps its class, so a saved model loads without pycoll."""

import functools
import sys
import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any

import keras
import numpy as np
from keras import ops

from ..base.arguments import check_flag
from ..base.threads import once
from ..base.versions import release_of
from ..comm import Communicator, init
from ..errors import Error, InvalidArgument, MismatchError
from ..runtime.environment.settings import on_divergence
from ..runtime.messages.agreement import agreement, all_equal, extremes_of
from ..training.gradients.warnings import warn_if_sparse
from ..training.state.checksums import INTERVAL, divergence, rounding_of
from .checkpoint import Saved
from .gradients import CALLER, GradientMean
from .host_call import BACKEND, HostCall, bits_of, cond, is_traced, spec_of
from .replicas import Replicas, name_of

_OLDEST = "3.10"
_REPLACED_METHODS = ("build", "apply", "stateless_apply", "finalize_variable_values")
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
    """Makes a Keras optimizer distributed in place and returns it, for DistributedOptimizer(). Collective."""
    comm = init() if comm is None else comm
    with agreement(comm, CALLER) as facts:
        if comm.size > 1:
            check_release()
        if named_parameters is not None or unsupported:
            got = next(iter(unsupported), "named_parameters")
            raise InvalidArgument(
                f"{CALLER}: got {got} with a Keras optimizer, wanted only comm, codec and error_reset"
            )
        if wrapper_of(optimizer) or wrapper_of(getattr(optimizer, "inner_optimizer", None)):
            raise InvalidArgument(f"{CALLER}: got an optimizer that is distributed already, wanted a plain one")
        if keras.distribution.distribution() or (BACKEND == "tensorflow" and _tf().distribute.has_strategy()):
            raise InvalidArgument(
                f"{CALLER}: a Keras distribution or a strategy averages gradients already, wanted none"
            )
        check_flag(CALLER, "error_reset", error_reset)
        mean = GradientMean(codec, error_reset)
        facts.update(optimizer=type(optimizer).__name__, codec=repr(codec), error_reset=error_reset)
        inner = getattr(optimizer, "inner_optimizer", optimizer)
        facts["gradient_accumulation_steps"] = str(inner.gradient_accumulation_steps)
        facts.update({name: str(getattr(optimizer, name, None)) for name in ("initial_scale", "dynamic_growth_steps")})
    _patch_loss_scaling()
    is_built_elsewhere = len(set(comm.allgather_object(optimizer.built))) > 1
    Wrapper(Replicas(comm, mean), optimizer, is_built_elsewhere=is_built_elsewhere)
    return optimizer


def check_release() -> None:
    if release_of(keras.__version__) < release_of(_OLDEST):
        raise Error(f"{CALLER} needs Keras {_OLDEST} or newer, got {keras.__version__}: pip install 'keras>={_OLDEST}'")


def wrapper_of(optimizer: Any) -> Wrapper | None:
    """Returns the Wrapper of a distributed optimizer, and None for anything else."""
    wrapper = getattr(getattr(optimizer, "build", None), "__self__", None)
    return wrapper if isinstance(wrapper, Wrapper) else None


@once
def _patch_loss_scaling() -> None:
    """Patches LossScaleOptimizer so that it sees averaged gradients.

    Otherwise a rank whose gradients overflow would skip a step alone.
    """
    construct = _LossScale.__init__

    @functools.wraps(construct)
    def checked(self: Any, inner_optimizer: Any, *args: Any, **kwargs: Any) -> None:
        wrapper = wrapper_of(inner_optimizer)
        if wrapper and kwargs.get("name") != "loss_scale_optimizer":  # compile() adds one by that name.
            raise InvalidArgument(
                f"{CALLER}: rank {wrapper.replicas.comm.rank} got LossScaleOptimizer({CALLER}(...)), wanted "
                f"{CALLER}(LossScaleOptimizer(...)), so that all ranks skip the same steps"
            )
        construct(self, inner_optimizer, *args, **kwargs)
        if wrapper:  # Both average, since the program may go on with either. A checkpoint has the outer one's entry.
            Wrapper(wrapper.replicas, self, is_built_elsewhere=wrapper.is_built_elsewhere)
            if hasattr(inner_optimizer, "pycoll"):
                del inner_optimizer.pycoll

    _LossScale.__init__ = checked


def _tf() -> Any:
    return sys.modules["tensorflow"]


class Wrapper:
    """Replaces a Keras optimizer's _REPLACED_METHODS with versions that average gradients and call the originals.

    is_built_elsewhere: only some ranks' optimizers were built when they were wrapped, as when only rank 0 has loaded a
        checkpoint. build() on the remaining ranks must then not communicate.
    """

    def __init__(self, replicas: Replicas, optimizer: Any, *, is_built_elsewhere: bool) -> None:
        self.replicas, self._gradient_mean, self._comm = replicas, replicas.mean, replicas.comm
        self.trained: list[Any] = []  # the optimizer's variables, if it was not built before
        self.model: Any = None  # SyncCallback sets it.
        self._has_started = self.has_stepped = False
        self.is_built_elsewhere = is_built_elsewhere
        # These are the last step's kinds of gradients, and whether it ran eagerly.
        self._last_step: tuple[dict[int, str], bool] = {}, True
        self._handled_exception: BaseException | None = None  # The program may train within an `except` block.
        self._checks_divergence, self._batch_weight = on_divergence() != "off", 1.0
        self._steps_when_wrapped = steps_of(optimizer) if optimizer.built else None
        self._host_call_before_update, self._host_call_after_update = HostCall(), HostCall()
        self.optimizer, self._originals = optimizer, {name: getattr(optimizer, name) for name in _REPLACED_METHODS}
        for name in _REPLACED_METHODS:
            setattr(
                optimizer,
                name,
                getattr(self, name) if self._comm.size > 1 or name == "build" else self._originals[name],
            )
        if BACKEND == "torch" and self._comm.size > 1:
            optimizer.apply = sys.modules["torch"].compiler.disable(self.apply)
        elif BACKEND == "tensorflow" and self._comm.size > 1:
            optimizer.apply = _tf().autograph.experimental.do_not_convert(self.apply)
        optimizer.pycoll = Saved(self.replicas.save, self.replicas.load)

    def start(self, weights: Sequence[Any]) -> None:
        """Gives all ranks rank 0's weights and optimizer state, also from within the first trace of a step."""
        with _tf().init_scope() if BACKEND == "tensorflow" else nullcontext():
            variables = [*weights, *(self.model.non_trainable_weights if self.model else ()), *self.optimizer.variables]
            self.replicas.start(list({id(variable): variable for variable in variables}.values()))
        self._has_started = True

    def synchronize(self, trainable: Sequence[Any], others: Sequence[Any], idle_steps: int = 0) -> None:
        self.replicas.synchronize(self.trained or trainable, others, self.optimizer.variables, idle_steps)

    def take_idle_step(self, answer: np.ndarray, trainable: Sequence[Any]) -> None:
        """Takes a step with zero gradients on a rank that has no batch left, using the collectives of its last step.

        answer: the result of this step's Join.announce().
        """
        (kinds, is_eager), variables = self._last_step, self.trained or trainable
        makers = {"none": lambda _: None, "dense": lambda x: None if is_eager else ops.zeros(*spec_of(x))}
        makers["sparse"] = lambda x: _tf().IndexedSlices(x[:0], ops.zeros(0, "int64"), x.shape)
        self.trained, self.replicas.join.answer = list(variables), answer
        gradients = [makers[kind](variables[key]) for key, kind in kinds.items()]
        try:
            if BACKEND != "jax":
                return self.apply(gradients, [variables[key] for key in kinds])
            state = self.optimizer.variables  # JAX cannot assign to them within a condition.
            weights, values = self.stateless_apply([x.value for x in state], gradients, [x.value for x in variables])
            for variable, value in zip([*variables, *state], [*weights, *values], strict=True):
                variable.assign(value)
        finally:
            self.replicas.join.answer = None
        return None

    @contextmanager
    def _inside_optimizer(self) -> Iterator[None]:
        before, self.replicas.is_inside = self.replicas.is_inside, True
        try:
            yield
        finally:
            self.replicas.is_inside = before

    def build(self, variables: Sequence[Any]) -> None:
        if self.optimizer.built:
            return self._originals["build"](variables)
        with self._inside_optimizer():
            self._originals["build"](variables)
        self.optimizer.built, self.trained = True, list(variables)
        self.replicas.set_sizes(self.trained)
        if not (self.replicas.is_inside or self.is_built_elsewhere):
            self.start(self.trained)
        self._has_started = False  # A checkpoint may still be loaded.
        return None

    def apply(self, grads: Sequence[Any], trainable_variables: Sequence[Any] | None = None) -> None:
        if self.replicas.is_inside or not len(grads):
            return self._originals["apply"](grads, trainable_variables)
        variables = self.trained if trainable_variables is None else list(trainable_variables)
        if variables and not self.optimizer.built:
            self.build(variables)
        self.trained = self.trained or variables
        places = {_variable_id(variable): key for key, variable in enumerate(self.trained)}
        keys = [places.get(_variable_id(variable), -1) for variable in variables]
        if len(keys) != len(grads) or -1 in keys:
            raise InvalidArgument(
                f"{CALLER}: rank {self._comm.rank} got {len(grads)} gradients, wanted each with a variable for which "
                "the optimizer was built; build it after wrapping it"
            )
        if not self._has_started and not (BACKEND == "jax" and is_traced(grads)):
            self.start(self.trained)
            # TensorFlow initializes the variables that a trace has made after it, and then traces again.
            self._has_started = not is_traced(grads)
        means, resets = self._average(dict(zip(keys, grads, strict=True)), self.trained, self.optimizer.variables)
        with self._inside_optimizer():
            self._originals["apply"](means, trainable_variables)

        def correct() -> None:
            for variable, correction in zip(self.trained, self._reset_corrections(self.trained), strict=True):
                variable.assign_add(correction)

        if resets is not None and BACKEND == "jax":  # An assignment would take effect when its branch is traced.
            weights = self._corrected_weights([variable.value for variable in self.trained], resets)
            for variable, value in zip(self.trained, weights, strict=True):
                variable.assign(value)
        elif resets is not None:
            cond(resets, correct, lambda: None)
        return None

    def stateless_apply(self, optimizer_variables: Any, grads: Any, trainable_variables: Any) -> Any:
        if self.replicas.is_inside:
            return self._originals["stateless_apply"](optimizer_variables, grads, trainable_variables)
        if self.is_built_elsewhere and not (self._has_started or self.has_stepped):
            raise MismatchError(
                f"{CALLER}: only some ranks have loaded the optimizer; add callbacks=[pycoll.keras.SyncCallback()] to "
                "fit(), or load it on all"
            )
        means, resets = self._average(dict(enumerate(grads)), trainable_variables, optimizer_variables)
        with self._inside_optimizer():
            weights, state = self._originals["stateless_apply"](optimizer_variables, means, trainable_variables)
        return weights if resets is None else self._corrected_weights(weights, resets), state

    def finalize_variable_values(self, var_list: Sequence[Any]) -> None:
        """Finalizes the weights and synchronizes the ranks, at the end of fit().

        This is where ranks without a SyncCallback learn that one of them had fewer batches.
        """
        if self.replicas.error:  # JAX has wrapped it in another type.
            raise self.replicas.error
        with self._inside_optimizer():
            self._originals["finalize_variable_values"](var_list)
        if self.replicas.is_inside:
            return
        # A fit() that fails calls it too.
        if BACKEND == "jax" and sys.exc_info()[1] not in (None, self._handled_exception):
            return
        if not self.has_stepped and self._steps_when_wrapped not in (None, steps_of(self.optimizer)):
            raise Error(
                f"{CALLER}: it has stepped without averaging; compile the model again after wrapping its optimizer"
            )
        self.synchronize(var_list, [])

    def _average(self, given: dict[int, Any], weights: Sequence[Any], state: Sequence[Any]) -> tuple[list[Any], Any]:
        """Returns the mean gradients, and a boolean tensor that says whether this step ends with error reset.

        The second value is None if the optimizer never uses error reset.
        """
        optimizer, mean = self.optimizer, self._gradient_mean
        inner = getattr(optimizer, "inner_optimizer", optimizer)
        values = dict(zip(map(id, optimizer.variables), state, strict=True))
        iteration = ops.convert_to_tensor(values[id(inner.variables[0])])  # `iterations` counts only updates.
        scale = ops.convert_to_tensor(values[id(optimizer.dynamic_scale)] if inner is not optimizer else 1.0)
        if not self.has_stepped and mean.auto:
            mean.auto.optimizers = weakref.WeakSet([inner])
        if not self.has_stepped and not mean.auto:
            warn_if_sparse(CALLER, self._comm.rank, mean.compression, weights)
        self.has_stepped, self._handled_exception = True, sys.exc_info()[1]
        self.replicas.set_sizes(weights)

        # Without a graph, each rank's Python may have used other variables. Their gradients count as zeros.
        join, slices = self.replicas.join, _tf().IndexedSlices if BACKEND == "tensorflow" else ()
        if join.answer is None:
            kinds = {key: "sparse" if isinstance(x, slices) else "dense" for key, x in given.items()}
            kinds |= {key: "none" for key, x in given.items() if x is None}
            # An empty share's step is only traced.
            self._last_step = kinds, not is_traced([iteration, *given.values()])
        kinds, is_eager = self._last_step
        is_used = np.array([gradient is not None for gradient in given.values()], np.int64)
        dense, results = {}, dict.fromkeys(given)
        for key, gradient in given.items():
            if kinds[key] != "sparse" and (gradient is not None or is_eager):
                dense[key] = _cast_for_numpy(ops.zeros(*spec_of(weights[key])) if gradient is None else gradient)

        def on_host(inputs: list[np.ndarray], outputs: list[np.ndarray]) -> None:
            # The step that was traced last may be another.
            self._has_started, self._last_step = True, (kinds, is_eager)
            step, scale, sums = int(inputs[0]), float(inputs[1]), inputs[2]
            gradients, means = dict(zip(dense, inputs[4:], strict=True)), dict(zip(dense, outputs[1:], strict=True))
            with self.replicas.explaining(f"in step {step}"):
                self._batch_weight = join.weight(int(inputs[3]), is_overlapped=bool(mean.reset.shared))
            if self._batch_weight != 1:
                gradients = {key: np.asarray(x * x.dtype.type(self._batch_weight)) for key, x in gradients.items()}
            steps = inner.gradient_accumulation_steps or 1
            may_skip = inner is not optimizer and (bool(mean.compression) or steps > 1 or mean.resets)
            if self._agree_to_skip(step, sums, is_used if is_eager else None, gradients if may_skip else None):
                for each in means.values():  # The step is skipped, and nothing of it may stay in the residuals.
                    each[...] = np.nan
            else:
                with self.replicas.explaining(f"in step {step}"):
                    mean.average(gradients, means, scale, is_update=(step + 1) % steps == 0)
            outputs[0][...] = mean.resets

        def checksums() -> Any:
            return ops.stack([_fingerprint(x) for x in weights])

        sums = cond(iteration % INTERVAL == 0, checksums, lambda: ops.zeros((len(weights), 3), "int32"))
        specs = [((), "int32"), *map(spec_of, dense.values())]
        size = ops.convert_to_tensor(join.batch_size)
        resets, *means = self._host_call_before_update(on_host, [iteration, scale, sums, size, *dense.values()], specs)
        for key in (key for key, kind in kinds.items() if kind == "sparse"):  # They need the weight of that call.
            results[key] = self._average_slices(given[key], weights[key].shape)
        results |= {key: ops.cast(each, spec_of(weights[key])[1]) for key, each in zip(dense, means, strict=True)}
        averaged = [each if used else None for each, used in zip(results.values(), is_used, strict=True)]
        return averaged, resets > 0 if mean.auto or mean.always_resets else None

    def _agree_to_skip(self, step: int, sums: np.ndarray, is_used: np.ndarray | None, gradients: Any) -> bool:
        """Returns whether `gradients` overflow on any rank, in which case all ranks skip the step.

        The same allreduce compares the weights' checksums `sums` when a check is due, and sets is_used[i] if any rank
        has a gradient for variable i.
        """
        is_due = step % INTERVAL == 0 and not self._gradient_mean.reset.shared and self._checks_divergence
        is_due &= not self.replicas.join.has_idle_ranks  # Their last bits may differ until the epoch's end.
        if not is_due and is_used is None and gradients is None:
            return False
        overflows = gradients is not None and not all(np.isfinite(x).all() for x in gradients.values())
        extremes = extremes_of(sums[:, 0].tolist() if is_due else [])
        message = np.concatenate([extremes, [overflows], np.empty(0, np.int64) if is_used is None else is_used])
        with self.replicas.explaining(f"in step {step}"):
            self._comm.allreduce(message, "max")
        if is_used is not None:
            is_used[:] = message[len(extremes) + 1 :]
        if not all_equal(message[: len(extremes)]):
            with self.replicas.explaining(f"in step {step}"):
                gathered = np.stack(self._comm.allgather_object(np.array(sums)))
            self._check_rounding(gathered)
        return bool(message[len(extremes)])

    def _check_rounding(self, gathered: np.ndarray) -> None:
        """Raises MismatchError if the ranks' weights differ by more than rounding.

        Smaller differences are repaired at the end of the epoch.

        gathered: the _fingerprint() of each variable on each rank.
        """
        names = list(map(name_of, self.trained)) or [f"variable {i}" for i in range(gathered.shape[1])]
        is_16_bit = any("16" in spec_of(variable)[1] for variable in self.trained)
        values = gathered[..., 1:].view(np.float32)
        # Processors also add in different orders, which the relative part allows for.
        limits = rounding_of(2**-7 if is_16_bit else 0) * np.nan_to_num(values[0, :, 1:])
        is_close = np.isclose(values, values[0], 1e-5, limits, equal_nan=True).all(axis=(0, 2))
        if diverged := np.flatnonzero(~is_close & (gathered[..., 0] != gathered[0, :, 0]).any(axis=0)).tolist():
            raise divergence(CALLER, self._comm, [names[i] for i in diverged], gathered[:, diverged[0], 0].tolist())
        self.replicas.is_rounded = True

    def _average_slices(self, gradient: Any, shape: Sequence[int]) -> Any:
        def on_host(indices: np.ndarray, rows: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
            with self.replicas.explaining("averaging a sparse gradient"):
                return self._gradient_mean.average_rows(indices, rows * rows.dtype.type(self._batch_weight), shape[0])

        tf, inputs = _tf(), [ops.cast(gradient.indices, "int64"), _cast_for_numpy(gradient.values)]
        indices, rows = tf.numpy_function(on_host, inputs, [x.dtype for x in inputs])
        rows = tf.cast(tf.ensure_shape(rows, (None, *shape[1:])), gradient.dtype)
        indices = tf.cast(tf.ensure_shape(indices, (None,)), gradient.indices.dtype)
        return tf.IndexedSlices(rows, indices, gradient.dense_shape)

    def _corrected_weights(self, weights: Sequence[Any], resets: Any) -> Any:
        def corrected() -> list[Any]:
            return [x + correction for x, correction in zip(weights, self._reset_corrections(weights), strict=True)]

        return cond(resets, corrected, lambda: list(weights))

    def _reset_corrections(self, weights: Sequence[Any]) -> list[Any]:
        def on_host(inputs: list[np.ndarray], outputs: list[np.ndarray]) -> None:
            with self.replicas.explaining("in a step"):
                self._gradient_mean.reset.advance(self._gradient_mean.reset_codec, inputs, outputs)

        inputs = [ops.cast(ops.convert_to_tensor(x), "float32") for x in weights]
        outputs = self._host_call_after_update(on_host, inputs, list(map(spec_of, inputs)))
        return [ops.cast(y, spec_of(x)[1]) for x, y in zip(weights, outputs, strict=True)]


def steps_of(optimizer: Any) -> int:
    return int(ops.convert_to_numpy(optimizer.iterations))


def _fingerprint(x: Any) -> Any:
    """Returns a tensor's checksum, sum and norm as int32 bits. Sum and norm distinguish rounding from divergence."""
    x = ops.cast(ops.convert_to_tensor(x), "float32")
    return ops.stack([ops.cast(ops.sum(bits_of(x)), "int32"), bits_of(ops.sum(x)), bits_of(ops.sqrt(ops.sum(x * x)))])


def _variable_id(variable: Any) -> int:
    """Returns an id that a Keras variable shares with the TensorFlow variable inside it. Keras treats both as one."""
    return id(variable.value if BACKEND == "tensorflow" and isinstance(variable, keras.Variable) else variable)


def _cast_for_numpy(x: Any) -> Any:
    """Casts to float32, unless the tensor is float64, since NumPy cannot exchange bfloat16 with the frameworks."""
    return ops.convert_to_tensor(x) if spec_of(x)[1] == "float64" else ops.cast(ops.convert_to_tensor(x), "float32")
