"""keras.distribution, which uses JAX's collectives."""

import re
from importlib.util import find_spec

import numpy as np
import pytest

from jax_tests.launch import run, why_not

WHY_NOT = why_not() or ("" if find_spec("keras") else "could not import 'keras'")
pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(WHY_NOT), reason=WHY_NOT)]


def test_data_parallel_trains_as_over_gloo():
    weights = []
    for switch in ([], ["--replace-jax"]):
        done = run(*switch, "-n", 2, "-m", "jax_tests.ranks", "start", "data_parallel", KERAS_BACKEND="jax")
        assert done.returncode == 0, done.stderr
        weights += [line.split() for line in re.findall("weights (.*)", done.stdout)]
    assert len(weights) == 4
    # A sum of two numbers does not depend on their order.
    np.testing.assert_array_equal(weights[1:], weights[:-1])
