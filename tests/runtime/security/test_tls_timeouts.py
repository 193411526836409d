"""A TLS connection that the kernel has given up is not taken for one whose peer is only silent."""

import queue
from contextlib import closing, suppress

import pytest
from support.company import certified, leaf, write_identity
from support.waiting import DEADLINE

from pycoll.runtime.control.dial import dial
from pycoll.runtime.control.server import Listener
from pycoll.runtime.control.sockets import bind
from pycoll.runtime.membership.prober import limit_retransmission
from pycoll.runtime.security.key import Key
from pycoll.runtime.security.rank_guard import Sources, guard_of_caller


def test_the_kernels_timeout_is_a_connection_error(tmp_path):
    root, released = certified("CN=root"), queue.SimpleQueue()
    folder = write_identity(tmp_path / "a", leaf("a", "member", root), [], [root])
    key = Key("", "given", guard_of_caller("test", Sources(folder=folder)))

    def stop_reading(callee, *_):
        listener.release(callee)
        released.put(callee)

    with (
        closing(Listener(bind("127.0.0.1"), "join", key, stop_reading)) as listener,
        closing(dial([f"127.0.0.1:{listener.port}"], key, DEADLINE)) as caller,
    ):
        caller.request("watch", b"", DEADLINE)
        with closing(released.get(timeout=DEADLINE)):
            with pytest.raises(TimeoutError):
                caller.receive(0.01)
            with suppress(TimeoutError):  # The kernel gives up on a closed window as it does in an outage.
                while True:
                    caller.socket.send(bytes(1 << 20))
            limit_retransmission(caller, 0.1)
            for _ in range(2):
                with pytest.raises(ConnectionError, match="timed out"):
                    caller.receive(DEADLINE)
