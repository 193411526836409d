"""Requests on their way to the copy of a shard: nobody is answered before the copy has his request."""

from collections.abc import Callable
from dataclasses import dataclass, field

from .protocol import Forwarded, Reply, Request, Stored


@dataclass
class _OnItsWay:
    message: Forwarded
    answer: Callable[[Reply], None]
    replies: list[Reply] = field(default_factory=list)


class Copies:
    """Of the shards that one server answers for."""

    def __init__(self) -> None:
        self._on_their_way: dict[Stored, _OnItsWay] = {}  # in the order in which they were done here

    @property
    def are_under_way(self) -> bool:
        """True if there is a request that its copy has not said to have."""
        return bool(self._on_their_way)

    def forwarded(self, worker: int, request: Request, answer: Callable[[Reply], None]) -> Callable[[Reply], None]:
        """What answers such a request instead: not before the copy has it."""
        key = Stored(request.shard, worker, request.number)
        self._on_their_way[key] = mine = _OnItsWay(Forwarded(worker, request.copy()), answer)

        def held_back(reply: Reply) -> None:
            if key in self._on_their_way:
                mine.replies.append(reply)
            else:
                answer(reply)

        return held_back

    def stored(self, what: Stored) -> None:
        """The copy has it."""
        its = self._on_their_way.pop(what)
        for reply in its.replies:
            its.answer(reply)

    def of(self, shard: int) -> list[Forwarded]:
        """Those that the copy of a shard may not have."""
        return [its.message for key, its in self._on_their_way.items() if key.shard == shard]

    def forget(self) -> None:
        """Nobody waits for an answer any more: workers ask again."""
        self._on_their_way.clear()
