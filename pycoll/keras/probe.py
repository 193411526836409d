"""The check by which `pycoll doctor` tests that a compiled step of the installed Keras can call pycoll."""

import sys

import keras
import numpy as np

from .host_call import BACKEND, HostCall, bits_of
from .optimizer import check_release


def check() -> str:
    """Calls NumPy from a compiled step, and returns a sentence on what worked. Raises if that fails."""
    check_release()

    def double(inputs: list[np.ndarray], outputs: list[np.ndarray]) -> None:
        outputs[0][...] = 2 * inputs[0]

    def step(x: object) -> object:
        return bits_of(HostCall()(double, [x], [((1 << 16,), "float32")])[0])

    compiled = (
        step if BACKEND == "torch" else getattr(sys.modules[BACKEND], "jit" if BACKEND == "jax" else "function")(step)
    )
    if not (keras.ops.convert_to_numpy(compiled(keras.ops.ones(1 << 16))).view(np.float32) == 2).all():
        raise RuntimeError("a call from a compiled step returned a wrong result")
    return f"Keras {keras.__version__} on {BACKEND} can call pycoll"
