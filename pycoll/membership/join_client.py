"""The other side of lobby.py: a process that asks a job under way to let it in."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Sequence
from typing import Any

from ..control.connection import Line
from ..control.dial import first_to_answer
from ..environment.rank_state import State, note
from ..environment.settings import Settings
from ..errors import InvalidArgument, Timeout
from ..logger import log
from .join_server import ASK, ASK_FIRST, KNOCK, Invitation

_SENDING = 5.0  # seconds for a few bytes
_PAUSE = 0.1  # seconds between two attempts
_SILENCE = 1.0  # seconds of a member, after which others are tried
_ROUNDS = 3  # of grow() that others may have had without an answer from this member


def knock(addresses: Sequence[str], settings: Settings, learn: Callable[[Any], object] | None = None) -> Invitation:
    """Waits at the first of these lobbies that answers, until it is let in.

    learn: is given what members tell those who ask, before they are let in; where it raises an OSError, all begins
    anew. Its time does not count towards the timeout.

    Raises Timeout; InvalidArgument if the members want newcomers to learn first, and there is no `learn`.
    """
    visitor, why = _Visitor(addresses, settings), "nobody answers"
    note(State.JOINING)
    log.info("init: waits to be let in at %s", " or ".join(addresses))
    while visitor.seconds_left > 0:
        try:
            return visitor.visit(learn)
        except InvalidArgument:  # what it was told does not fit
            raise
        except (OSError, ValueError) as error:
            why = str(error)
        time.sleep(_PAUSE)
    raise Timeout(f"init: was not let in at {' or '.join(addresses)} within {settings.timeout:g} s: {why}")


class _Visitor:
    def __init__(self, addresses: Sequence[str], settings: Settings) -> None:
        self._addresses, self._secret = addresses, settings.secret
        self._until = time.monotonic() + settings.timeout

    @property
    def seconds_left(self) -> float:
        return self._until - time.monotonic()

    def visit(self, learn: Callable[[Any], object] | None) -> Invitation:
        line = first_to_answer(self._addresses, self._secret, self.seconds_left)
        assert line
        with line.socket:
            if learn:
                answer, since = self._ask(line, ASK), time.monotonic()
                try:
                    learn(json.loads(answer))
                finally:
                    self._until += time.monotonic() - since
            answer = self._ask(line, KNOCK)
        if answer == ASK_FIRST:
            raise InvalidArgument(
                "init: the job admits newcomers by a pycoll.Handover; got wait=True, wanted wait=False in "
                "pycoll.init() and comm.rejoin()"
            )
        return Invitation(**json.loads(answer))

    def _ask(self, line: Line, question: bytes) -> bytes:
        """The answer. A member's step may take any time, so it counts as lost only when others have taken several."""
        line.send(question, _SENDING)
        rounds = 0
        while (answer := line.message()) is None:
            line.socket.settimeout(min(_SILENCE, max(self.seconds_left, 0.001)))
            try:
                if not line.fill():
                    raise ConnectionResetError("the member has ended, or does not know us")
            except TimeoutError:
                if other := first_to_answer(self._addresses, self._secret, self.seconds_left, unless=line):
                    other.socket.close()
                    rounds += 1
                if rounds == _ROUNDS:
                    raise ConnectionError("the member is silent while others go on") from None
        return answer
