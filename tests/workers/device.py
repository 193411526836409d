"""Started on ranks that have a device: each encodes there what the CPU encodes, and the ranks compare."""

import numpy as np
from support.devices import to_device, to_host

import pycoll
from pycoll import Int8
from pycoll.codec import encode, most_bytes

comm = pycoll.init()
x = np.random.default_rng(comm.rank).standard_normal(10_000).astype(np.float32)
wire = encode(to_device(x), Int8(), wire=to_device(np.zeros(most_bytes(Int8(), len(x)), np.uint8)))
assert np.array_equal(to_host(wire), encode(x, Int8()))
assert comm.allreduce(np.ones(1))[0] == comm.size
print("the same bytes", flush=True)
