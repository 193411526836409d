"""Arrays that try the bound of csrc/kernels/feedback_rule.h, and that rule in NumPy."""

import numpy as np

import pycoll

QUANTIZERS = [
    *(pycoll.Int8(block) for block in (32, 256, 1024, 4096)),
    pycoll.Int4(),
    pycoll.Int4(512, "stochastic"),
    pycoll.Fp8(),
    *(pycoll.Int2(block) for block in (128, 2048)),
    *(pycoll.Sign(block) for block in (256, 2048)),
    pycoll.Cast("bf16"),
    pycoll.Elias(2),
]
COUNTS = (1, 700, 4096, 9 * 4096 + 513)


def group_of(codec):
    return 4096 if isinstance(codec, pycoll.Elias) else max(512, getattr(codec, "block", 0))


def arrays(count, group, weight):
    """Gradient and residual. A third of the groups is so near a bound of 2 that the order of summation decides."""
    numbers = np.random.default_rng(count)
    x, residual = numbers.standard_normal((2, count), np.float32)
    for i, begin in enumerate(range(0, count, group)):
        part = slice(begin, begin + group)
        residual[part] = (2 * numbers.permutation(x[part]), residual[part] / 3, 50 * residual[part])[i % 3]
    if count > 5 * group:
        residual[group + 5], residual[4 * group + 7], x[7 * group : 8 * group] = np.nan, np.inf, 0
        x[5 * group + 1] = np.inf
    return x, residual * np.float32(weight)


def bounded(x, residual, group, bound, weight):
    """The residual that is to be added."""
    share = np.float32(1) / np.float32(weight)
    limit = np.square(np.float32(bound) / share)

    def squares(array):
        rows = np.square(np.pad(array, (0, -len(array) % group))).reshape(-1, 4, 128)
        return rows[:, 0] + rows[:, 1] + rows[:, 2] + rows[:, 3]

    with np.errstate(invalid="ignore"):
        excess = squares(residual) - limit * squares(x)
        while excess.shape[1] > 1:
            excess = excess[:, ::2] + excess[:, 1::2]
        is_kept = excess.reshape(-1, group // 512).cumsum(1)[:, -1] <= 0
    return np.where(is_kept.repeat(group)[: len(x)], residual * share, np.float32(0))


def encoded(codec, x, residual, rule, weight, to=lambda array: array.copy()):
    """The payload of a collective, what it decodes to, and the new residual. to: moves an array to its device."""
    x, residual, out = to(x), to(residual), to(np.zeros_like(x))
    payloads, parts = pycoll._core.Payloads(x), [(0, x.size, 0)]
    wire = to(np.zeros(payloads.bytes(codec.core, x.size), np.uint8))
    payloads.encode(codec.core, x, residual, parts, wire, 0, 0, 0, weight, rule)
    payloads.decode(codec.core, out, parts, wire)
    return wire, out, residual
