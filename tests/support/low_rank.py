"""The kernels of "lowrank" by themselves, on NumPy's arrays or on those that `place` makes of them."""

import numpy as np

from pycoll import _core


def bases_of(shorts, place=lambda x: x, fetch=lambda x: x):
    """What the first rule makes of these means of short factors. Each has no more rows than columns."""
    shapes = [(short.shape[1], short.shape[1], len(short), 0) for short in shorts]
    kernels = _core.LowRank(shapes, max(rows * rows for rows, *_ in shapes), True, 0.0, 0)
    count, _, systems, work = kernels.counts()
    flat = np.concatenate([*(short.ravel() for short in shorts), np.zeros(len(shorts), np.float32)])
    arrays = [
        np.ones(work, np.float32),
        flat,
        np.zeros(count, np.float32),
        np.zeros(count, np.float32),
        np.zeros(systems),
    ]
    arrays = list(map(place, arrays))
    kernels.orthonormalize(*arrays)
    bases = fetch(arrays[2])
    return [bases[at : at + x.size].reshape(x.shape) for (at, _, _), x in zip(kernels.offsets(), shorts, strict=True)]


def rounded_long(mean, place=lambda x: x, fetch=lambda x: x):
    """The mean of a long factor as the last product takes it."""
    kernels = _core.LowRank([(mean.shape[1], len(mean), len(mean), 0)], mean.size, True, 0.0, 0)
    work = np.ones(kernels.counts()[3], np.float32)
    arrays = list(map(place, (work, np.zeros_like(mean), np.zeros_like(mean), mean.copy())))
    kernels.round_long(*arrays)
    return fetch(arrays[2])
