"""Records what crosses a host's interface. As a script it is a rank, and rank 0 prints what the packets show."""

import contextlib
import socket

import numpy as np

import pycoll

ARRAY, RECORD = np.random.default_rng(0).standard_normal(16), "patient 4711, positive"
_SO_RCVBUFFORCE, _ALL_PROTOCOLS = 33, 3


class Capture:
    """Of eth0, in both directions, from now on. Needs root."""

    def __init__(self):
        self._socket = socket.socket(
            socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.htons(_ALL_PROTOCOLS)
        )
        self._socket.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 64 << 20)
        self._socket.bind(("eth0", 0))

    def stop(self):
        """All packets, concatenated."""
        packets = []
        with self._socket, contextlib.suppress(BlockingIOError):
            while True:
                packets.append(self._socket.recv(1 << 17))
        return b"".join(packets)


def readable(init=pycoll.init):
    """Of "array", "object" and "key", those that this host's packets show."""
    capture = Capture()
    comm = init()
    comm.broadcast(ARRAY.copy())
    comm.broadcast_object({"record": RECORD})
    comm.barrier()
    seen = capture.stop()
    assert len(seen) > ARRAY.nbytes
    signs = {"array": ARRAY.tobytes(), "object": RECORD.encode(), "key": comm._settings.key.secret.encode()}
    return sorted(name for name, sign in signs.items() if sign in seen)


if __name__ == "__main__":
    found = readable()
    comm = pycoll.init()
    found = sorted(set().union(*comm.allgather_object(found)))
    if comm.rank == 0:
        print(f"over {comm.transport}, readable: {found}")
