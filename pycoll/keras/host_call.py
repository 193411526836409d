"""Calls a function on NumPy arrays from within a training step, compiled or not. GPU tensors are copied to the host."""

import math
import sys
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import keras
import numpy as np

#: Reads the first list of arrays, and fills the second.
Function = Callable[[list[np.ndarray], list[np.ndarray]], None]
Spec = tuple[tuple[int, ...], str]  # the shape and type of an output

BACKEND: str = keras.backend.backend()
_ALIGNMENT = 64  # TensorFlow takes over only memory that is aligned to so many bytes.
_MIN_ZERO_COPY_BYTES = 1 << 16  # Shorter arrays are cheaper to copy than to hand over.


def spec_of(x: Any) -> Spec:
    return tuple(x.shape), keras.backend.standardize_dtype(x.dtype)


def bits_of(x: Any) -> Any:
    """Returns the bits of float32 values as int32. Older releases of Keras lack ops.view."""
    x, framework = keras.ops.cast(keras.ops.convert_to_tensor(x), "float32"), sys.modules[BACKEND]
    return framework.bitcast(x, "int32") if BACKEND == "tensorflow" else x.view(getattr(framework, "int32", "int32"))


def is_traced(tensors: Sequence[Any]) -> bool:
    """Returns whether operations on the tensors are being traced into a graph rather than run."""
    if BACKEND == "jax":
        import jax

        # A tensor that a traced function has captured is no Tracer, but the result of any operation there is.
        return any(isinstance(x, jax.core.Tracer) for x in (*tensors, jax.numpy.negative(0)))
    if BACKEND == "tensorflow":
        import tensorflow as tf

        return not tf.executing_eagerly()
    return False


def cond(condition: Any, if_true: Callable[[], Any], if_false: Callable[[], Any]) -> Any:
    """Works like ops.cond, but uses a plain `if` outside a trace, where JAX would recompile in each step."""
    if is_traced([condition]):
        return keras.ops.cond(condition, if_true, if_false)
    return if_true() if condition else if_false()


class HostCall:
    """Calls a NumPy function from a training step.

    It reuses the memory of outputs that the framework has dropped, since new pages cost more than an all-reduce.
    """

    def __init__(self) -> None:
        self._buffers: dict[int, tuple[np.ndarray, weakref.ref[np.ndarray]]] = {}

    def __call__(self, function: Function, inputs: list[Any], specs: list[Spec]) -> list[Any]:
        if BACKEND == "tensorflow":
            return self._call_from_tensorflow(function, inputs, specs)
        if is_traced(inputs):
            return self._call_from_jax(function, inputs, specs)
        if BACKEND == "jax":  # It may still read an array after it has dropped it.
            outputs = [np.empty(*spec) for spec in specs]
            function([np.asarray(x) for x in inputs], outputs)
            return [keras.ops.convert_to_tensor(y) for y in outputs]
        import torch

        outputs = self._allocate_outputs(specs)
        function([x.detach().cpu().numpy() for x in inputs], outputs)
        return [torch.from_numpy(y).to(inputs[0].device) for y in outputs]

    def _allocate_outputs(self, specs: list[Spec]) -> list[np.ndarray]:
        outputs = []
        for i, (shape, dtype) in enumerate(specs):
            nbytes = math.prod(shape) * np.dtype(dtype).itemsize
            memory, last_output = self._buffers.get(i, (np.empty(0, np.uint8), lambda: None))
            if len(memory) != nbytes + _ALIGNMENT or last_output() is not None:
                memory = np.empty(nbytes + _ALIGNMENT, np.uint8)
            outputs.append(np.ndarray(shape, dtype, memory, -memory.ctypes.data % _ALIGNMENT))
            self._buffers[i] = memory, weakref.ref(outputs[-1])
        return outputs

    def _call_from_tensorflow(self, function: Function, inputs: list[Any], specs: list[Spec]) -> list[Any]:
        import tensorflow as tf

        @tf.autograph.experimental.do_not_convert
        def run(*tensors: Any) -> list[Any]:
            outputs = self._allocate_outputs(specs)
            function([np.asarray(x) for x in tensors], outputs)
            take = tf.experimental.dlpack.from_dlpack
            return [tf.constant(y.copy()) if y.nbytes < _MIN_ZERO_COPY_BYTES else take(y.__dlpack__()) for y in outputs]

        # Unlike numpy_function, it copies no input. XLA cannot compile it, and its error then shows this name.
        with tf.device("CPU"):
            results = tf.py_function(run, inputs, [dtype for _, dtype in specs], name="pycoll_needs_jit_compile_False")
        return [tf.ensure_shape(y, shape) for y, (shape, _) in zip(results, specs, strict=True)]

    def _call_from_jax(self, function: Function, inputs: list[Any], specs: list[Spec]) -> list[Any]:
        import jax
        from jax.experimental.buffer_callback import buffer_callback

        def in_place(_: Any, outputs: list[Any], *arrays: Any) -> None:
            function([np.asarray(x) for x in arrays], [np.asarray(y) for y in outputs])

        def copying(*arrays: Any) -> list[np.ndarray]:
            outputs = [np.empty(*spec) for spec in specs]
            function([np.asarray(x) for x in arrays], outputs)
            return outputs

        # No side effect is declared, which would cost 0.3 ms. The result is used, so the call runs exactly once.
        result_shapes = [jax.ShapeDtypeStruct(*spec) for spec in specs]
        if jax.default_backend() == "cpu":
            return list(buffer_callback(in_place, result_shapes)(*inputs))
        return list(jax.pure_callback(copying, result_shapes, *inputs))
