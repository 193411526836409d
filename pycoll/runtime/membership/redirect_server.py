"""Redirects restarted ranks that connect to the job's rendezvous address to the members' join servers.

Rank 0 listens at the rendezvous address; while rank 0 is missing, another member on the same machine does. A restarted
rank 0 may bind the port before any member, so the members also connect to that address and send the new rank 0 the
redirect.
"""

import random
import threading
from collections.abc import Callable
from contextlib import closing, suppress

from ...base.threads import start_thread
from ..bootstrap.redirect import Directions
from ..bootstrap.tcp_rendezvous import listen_at
from ..control.connection import Connection
from ..control.dial import dial
from ..control.server import Listener, reply
from ..control.sockets import is_own
from ..environment.job import Job
from ..environment.ports import PortSettings
from ..security.key import Key

_CALL_TIMEOUT = 1.0  # seconds for a restarted rank 0 to respond
_CALLS_PER_SECOND = 12  # calls a second to a restarted rank 0, by all members together


class RedirectServer:
    """A thread that listens at the job's rendezvous address, and tells restarted ranks the members' join addresses.

    job: the rendezvous address and the initial world size. `job.rank` is 0 if this process was started as rank 0.
    """

    def __init__(self, job: Job, ports: PortSettings | None, key: Key, directions: Callable[[], Directions]) -> None:
        if key.kind == "user" and not key.encrypts:  # Such ranks come without a key, and are told addresses only.
            key = key.with_secret_of(Key())
        self._job, self._ports, self._key, self._get_directions = job, ports, key, directions
        self._closed = threading.Event()
        self._listener: Listener | None = None
        start_thread("pycoll redirect", self._serve)

    def close(self) -> None:
        self._closed.set()
        if self._listener:
            self._listener.close()

    def _serve(self) -> None:
        is_first, has_address = self._job.rank == 0, self._is_on_rendezvous_host()
        while not self._closed.is_set():
            directions = self._get_directions()
            if is_first or (has_address and 0 in directions.vacancies):
                with suppress(OSError):  # Somebody else has the port.
                    self._listener = listen_at(self._job, self._ports, self._key, self._on_request)
                    break
            if 0 in directions.vacancies:
                self._redirect_rank_0()
            self._closed.wait(random.SystemRandom().uniform(0.5, 1.5) * len(directions.addresses) / _CALLS_PER_SECOND)
        if self._closed.is_set():
            self.close()

    def _is_on_rendezvous_host(self) -> bool:
        job, ports = self._job, self._ports
        return is_own(job.host) or bool(ports and ports.host == job.host and job.port - ports.shift in ports.ports)

    def _on_request(self, caller: Connection, request: str, _: bytes) -> None:
        if request == "redirect" or caller.size != self._job.size:
            raise ValueError("it is not a rank of this job")
        if request == "gather":
            reply(caller, self._get_directions().pack())

    def _redirect_rank_0(self) -> None:
        # A new rank 0 does not have a key that pycoll drew. It is told addresses only, and asks for the key there.
        key = self._key.with_secret_of(Key()) if self._key.is_drawn and not self._key.guard else self._key
        address, size = f"{self._job.host}:{self._job.port}", self._job.size
        with suppress(OSError), closing(dial([address], key, _CALL_TIMEOUT, caller=(size, size), once=True)) as rank_0:
            rank_0.request("redirect", self._get_directions().pack(), _CALL_TIMEOUT)
