"""Reduce kernels and codecs on one GPU beside its copy bandwidth. Every result is compared with the CPU's."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np
from cuda_stand_in.arrays import DeviceArray

from pycoll import _cuda
from pycoll.codec import decode, encode, most_bytes

from .codec_cuda import RATIO, codecs
from .figures import Figure, fail, say
from .timing import TINY, KernelClock

LOG_COUNT = 14 if TINY else 28
COUNT = 1 << LOG_COUNT
SOURCES = 8
# Those with a target come first.
TARGETS = {"int8 encode": "encode", "near top-k encode": "encode"}


class Kernels:
    """Arrays of one size, and what a copy of them takes."""

    def __init__(self) -> None:
        self.host = np.random.default_rng(1).standard_normal(COUNT, np.float32)
        self.x, self.out = DeviceArray(self.host), DeviceArray(np.zeros(COUNT, np.float32))
        self.clock = KernelClock()
        self.copy = self.clock.copy_gbs(self.out, self.x)
        say(Figure(f"copy of 2^{LOG_COUNT} float32", self.copy, "GB/s"))

    def measure(self, what: str, nbytes: float, enqueue: Callable[[], Any], target: str = "") -> None:
        """nbytes: what must be read and written, whatever the kernel does."""
        gbs = nbytes / self.clock.milliseconds(enqueue) / 1e6
        say(Figure(what, gbs, "GB/s", gbs / self.copy, "copy", target))

    def reduce(self, sources: int, dtype: str) -> None:
        """Of parts of x, so that many sources need no more memory."""
        count = COUNT // sources
        parts = [self.x[i * count : (i + 1) * count] for i in range(sources)]
        enqueue = partial(_cuda.reduce_all, self.out.address, [part.address for part in parts], count, dtype)
        enqueue()
        self._check_sum(self.out[:count], np.split(self.host[: count * sources], sources))
        self.measure(f"sum of {sources} arrays, {dtype}", (sources + 1) * 4 * count, enqueue, "reduce")

    def _check_sum(self, total: DeviceArray, parts: Sequence[np.ndarray]) -> None:
        wanted, most = np.zeros(len(parts[0])), np.zeros(len(parts[0]))
        for part in parts:
            wanted += part
            most += np.abs(part)
        if not (np.abs(total.get() - wanted) <= len(parts) * 2.0**-24 * most).all():
            fail(f"the sum of {len(parts)} arrays is wrong")

    def codec(self, name: str, codec: Any) -> None:
        nbytes = most_bytes(codec, COUNT)
        wire = DeviceArray(np.zeros(nbytes, np.uint8))
        looks = RATIO if name == "random k" else 1  # elements that must be read
        enqueue = partial(_cuda.encode, codec.core, self.x, wire)
        enqueue()
        wanted = encode(self.host, codec)
        if not np.array_equal(wire[: len(wanted)].get(), wanted):
            fail(f"{name}: the GPU's bytes are not the CPU's")
        what = f"{name} encode"
        self.measure(what, 4 * COUNT * looks + len(wanted), enqueue, TARGETS.get(what, ""))
        given = wire[: len(wanted)]
        _cuda.decode_into(self.out, given)
        if not np.array_equal(self.out.get().view(np.uint32), decode(wanted).view(np.uint32)):
            fail(f"{name}: decoding on the GPU gives another array than on the CPU")
        self.measure(f"{name} decode", 4 * COUNT + len(wanted), partial(_cuda.decode_into, self.out, given))


def main() -> None:
    kernels = Kernels()
    for sources in (2, SOURCES):
        kernels.reduce(sources, "f32")
    aimed = [name for name in codecs() if f"{name} encode" in TARGETS]
    for name in [*aimed, *(name for name in codecs() if name not in aimed)]:
        kernels.codec(name, codecs()[name])


if __name__ == "__main__":
    main()
