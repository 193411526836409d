"""Two ranks pass on device arrays of many segments; see test_staging.py."""

import numpy as np
from cuda_stand_in.arrays import DeviceArray, Stream

import pycoll

comm = pycoll.init(timeout=60)
numbers = np.arange((4 << 20) + 5, dtype=np.float32)
x, y = (DeviceArray(numbers * (comm.rank == 0), stream=Stream()) for _ in range(2))
comm.broadcast(x)
comm.send(y, 1) if comm.rank == 0 else comm.recv(y, 0)
assert (x.get() == numbers).all() and (y.get() == numbers).all()
print("right")
