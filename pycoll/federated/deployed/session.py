"""The server's thread for one party's connection, so that a party which is slow or hangs delays no other."""

import json
import os
import select
import time
from collections import deque
from contextlib import suppress
from typing import Any

import numpy as np

from ...runtime.control.connection import Denied
from ..protocol import NOTHING, TOO_HEAVY, Kind, Reply, Request
from .channel import CONFIG, FROZEN_WEIGHTS, MAX_NOTICE_BYTES, NOTICE, Channel, Header, printable
from .reply_store import pieces

_MAX_SAMPLES = 1 << 40  # so that the sum of all weights is exact
_PERMISSION_CHECK_INTERVAL = 1.0  # most seconds between two checks that an idle party may still train


class Session:
    """The server's end of one party's connection.

    `request` is the request that the party has yet to answer. The lock of `gateway` guards it.
    """

    def __init__(self, gateway: Any, channel: Channel, client: int) -> None:
        self.channel, self.client = channel, client
        self.request: Request | None = None
        self.notices: deque[str] = deque(maxlen=1)
        self._gateway, self._wakeup = gateway, os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self._transfer_in_progress = ""  # what would be lost if the connection ended now

    def assign(self, request: Request) -> None:
        """Gives the party a request, and wakes its thread. The caller holds the gateway's lock."""
        self.request = request
        os.eventfd_write(self._wakeup, 1)

    def serve(self, welcome: dict[str, Any], frozen: np.ndarray | None) -> None:
        """Exchanges requests and replies with the party until the run or the connection ends.

        frozen: the server's frozen weights, if the party's differ.
        """
        why, is_refused = "", False
        try:
            self.channel.connection.send(json.dumps(welcome).encode(), self.channel.silence)
            if frozen is not None:
                self.channel.send(Header(FROZEN_WEIGHTS, 0, 0, self.client, 0), frozen.view(np.uint8))
            while (request := self._await_request()).kind != Kind.STOP:
                self._send(request)
                self._gateway.deliver(self, self._receive(request))
            self._send(request)
            # The party acknowledges STOP. Closing earlier, with heartbeats unread, would lose data in flight.
            self.channel.next_header(self.channel.silence)
        except (ValueError, Denied) as error:
            why, is_refused = f"was refused: {printable(error)}", True
            with suppress(OSError):
                self._send_notice(why)
        except TimeoutError:
            why = f"gave no sign of life for {self.channel.silence:g} s{self._transfer_in_progress}"
        except OSError as error:
            why = f"lost its connection{self._transfer_in_progress}: {error.strerror or error}"
        finally:
            self._gateway.remove(self, why, is_refused)
            self.close()

    def close(self) -> None:
        self.channel.close()
        os.close(self._wakeup)

    def _await_request(self) -> Request:
        channel, connection, poller = self.channel, self.channel.connection, select.poll()
        poller.register(connection.socket, select.POLLIN)
        poller.register(self._wakeup, select.POLLIN)
        channel.last_received_at = heartbeat_sent_at = time.monotonic()
        while True:
            self._check_permission()
            with suppress(BlockingIOError):
                os.eventfd_read(self._wakeup)
            connection.fill()
            while (message := connection.message()) is not None:
                if channel.take(message):
                    raise ValueError("it sent a reply that nobody has asked for")
            if self.request:
                return self.request
            if time.monotonic() > channel.last_received_at + channel.silence:
                raise TimeoutError
            if time.monotonic() > heartbeat_sent_at + channel.interval:
                channel.send_heartbeat()
                heartbeat_sent_at = time.monotonic()
            poller.poll(1e3 * min(channel.interval / 2, _PERMISSION_CHECK_INTERVAL))

    def _check_permission(self) -> None:
        self.channel.connection.permit("hello")
        self.channel.connection.check_issuer()

    def _send_notice(self, text: str) -> None:
        self.channel.send(
            Header(NOTICE, 0, 0, self.client, 0), np.frombuffer(text.encode()[:MAX_NOTICE_BYTES], np.uint8)
        )

    def _send(self, request: Request) -> None:
        if self.notices:
            self._send_notice(self.notices.pop())
        if request.config:
            self.channel.send(Header(CONFIG, 0, 0, self.client, 0), np.frombuffer(request.config, np.uint8))
        header = Header(request.kind, request.topic, request.round, self.client, self._gateway.counted[self.client])
        self.channel.send(header, request.clients.get(self.client, NOTHING), request.common, flags=request.form)

    def _receive(self, request: Request) -> Reply:
        """Returns the party's reply to a request. Nothing is allocated before the header has been validated."""
        header, gateway = self.channel.next_header(), self._gateway
        parties = gateway.settings.parties
        if header.client != self.client:
            other = f"party {parties[header.client]!r}" if 0 <= header.client < len(parties) else header.client
            raise ValueError(f"it answers as {other}, wanted the name in its certificate")
        if header[:3] != (request.kind, request.topic, request.round):
            raise ValueError(
                f"it answers step {header.kind}.{header.topic} of round {header.round}, wanted step "
                f"{request.kind:d}.{request.topic:d} of round {request.round}"
            )
        if not TOO_HEAVY <= header.number <= _MAX_SAMPLES:
            raise ValueError(f"it has {header.number} samples, wanted 0 to {_MAX_SAMPLES}")
        schema = gateway.schema.with_form(request.form)
        most = schema.reply_bytes(request.kind, request.topic, request.round, len(parties))
        if header.own > most or header.common:
            raise ValueError(f"it announces {header.own + header.common} bytes, wanted at most {most}")
        reply, self._transfer_in_progress = (
            request.reply(self.client, header.number),
            f" within a reply of {header.own} bytes",
        )
        if gateway.awaits(request):
            reply.body = gateway.store.receive(self.channel, header.own)
        else:
            deque(pieces(self.channel, header.own), maxlen=0)
        self._transfer_in_progress = ""
        self._check_permission()
        return reply
