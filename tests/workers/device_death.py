"""The last rank is killed when all hosts have done their part of an operation and its device has not."""

import os
import signal
import time

import numpy as np
from cuda_stand_in.arrays import DeviceArray, Stream
from support.devices import to_host

import pycoll

comm = pycoll.init(timeout=3600)
side, stream = comm.dup(), Stream()
comm.allreduce(DeviceArray(np.ones(10), stream=stream))
x = DeviceArray(np.ones(3000, np.float32), stream=stream)


def enqueue():
    """The decoders will read payloads that were never written."""
    codecs = (pycoll.Int8(), None, pycoll.Chain(pycoll.TopK(0.1), pycoll.Int8()), pycoll.TileTopK(0.1))
    works = [comm.allreduce(x, codec=codec, wait=False) for codec in codecs]
    return works[-1]


if comm.rank == comm.size - 1:
    stream.call(lambda: time.sleep(3600))  # what is enqueued next does not begin
    enqueue()
    for other in range(comm.size - 1):
        side.recv(np.empty(1), other)
    os.kill(os.getpid(), signal.SIGKILL)

work = enqueue()
work.wait()  # of this rank all is enqueued
assert not work.done()
side.send(np.ones(1), comm.size - 1)
for call in (work.synchronize, lambda: comm.allreduce(x)):
    try:
        call()
    except pycoll.PeerFailed as error:
        assert error.rank == comm.size - 1, error
        print(f"rank {comm.rank} was told: {error}", flush=True)
    else:
        raise AssertionError("nobody has noticed")
assert to_host(DeviceArray(np.arange(5.0))).sum() == 10  # the device works on
stream.synchronize()
