"""`pycoll top --web`: one page, which is sent every view as a server-sent event. Only who has the address's token gets
either."""

import json
import secrets
import threading
import time
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from ...base.threads import start_thread
from ..error import CommandError
from .view import View

_KEPT = 240  # views, for the plots of a page that is opened later


class _Server(ThreadingHTTPServer):
    def __init__(self, address: tuple[str, int]) -> None:
        super().__init__(address, _Handler)
        self.token = secrets.token_urlsafe(16)
        self._views, self._count = deque[bytes](maxlen=_KEPT), 0
        self._news = threading.Condition()

    def publish(self, view: View | None) -> None:
        """None: the job has ended."""
        with self._news:
            self._views.append(f"data: {json.dumps(view)}\n\n".encode())
            self._count += 1
            self._news.notify_all()

    def stream(self) -> Iterator[bytes]:
        sent = 0
        while True:
            with self._news:
                if self._count == sent:
                    self._news.wait(_Handler.timeout)
                new = [self._views[i] for i in range(-min(self._count - sent, _KEPT), 0)]
                sent = self._count
            yield b"".join(new) or b":\n\n"


class _Handler(BaseHTTPRequestHandler):
    server: _Server
    timeout = 10

    def do_GET(self) -> None:
        path, _, token = self.path.partition("?token=")
        if not secrets.compare_digest(token.encode(), self.server.token.encode()):
            self.send_error(403, "Open the address that pycoll top has printed")
        elif path == "/":
            self._send("text/html; charset=utf-8", [Path(__file__).with_name("page.html").read_bytes()])
        elif path == "/views":
            self._send("text/event-stream", self.server.stream())
        else:
            self.send_error(404)

    def _send(self, kind: str, parts: Iterable[bytes]) -> None:
        with suppress(OSError):  # the page was closed
            self.send_response(200)
            self.send_header("Content-Type", kind)
            self.send_header("Cache-Control", "no-store")
            self.end_headers()
            for part in parts:
                self.wfile.write(part)

    def log_message(self, *_: object) -> None:
        """Says nothing."""


def serve(views: Iterable[View], where: str) -> None:
    """Until the job has ended. where: "host:port", or a port of 127.0.0.1."""
    host, _, port = where.rpartition(":")
    host = host or "127.0.0.1"
    try:
        server = _Server((host, int(port)))
    except (OSError, ValueError, OverflowError) as error:
        raise CommandError(f"--web {where}: {getattr(error, 'strerror', 'wanted a port, or host:port')}") from None
    start_thread("pycoll top", lambda: server.serve_forever(60))
    print(f"http://{host}:{server.server_port}/?token={server.token}", flush=True)
    for view in views:
        server.publish(view)
    server.publish(None)
    time.sleep(0.2)  # for pages to hear of it
    print("the job has ended")
