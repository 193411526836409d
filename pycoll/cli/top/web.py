"""`pycoll top --web`: serves one page, and streams the views to it as server-sent events.

Both require the token in the printed address.
"""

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

_MAX_VIEWS = 240  # views, for the plots of a page that is opened later


class _Server(ThreadingHTTPServer):
    def __init__(self, address: tuple[str, int]) -> None:
        super().__init__(address, _Handler)
        self.token = secrets.token_urlsafe(16)
        self._views, self._published_count = deque[bytes](maxlen=_MAX_VIEWS), 0
        self._view_published = threading.Condition()

    def publish(self, view: View | None) -> None:
        """Sends a view to all open pages. None means that the job has ended."""
        with self._view_published:
            self._views.append(f"data: {json.dumps(view)}\n\n".encode())
            self._published_count += 1
            self._view_published.notify_all()

    def stream(self) -> Iterator[bytes]:
        sent = 0
        while True:
            with self._view_published:
                if self._published_count == sent:
                    self._view_published.wait(_Handler.timeout)
                new = [self._views[i] for i in range(-min(self._published_count - sent, _MAX_VIEWS), 0)]
                sent = self._published_count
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
        """Suppresses the log of requests."""


def serve(views: Iterable[View], where: str) -> None:
    """Serves the dashboard until the job has ended. `where` is "host:port", or a port on 127.0.0.1."""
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
    time.sleep(0.2)  # This gives open pages time to receive the last event.
    print("the job has ended")
