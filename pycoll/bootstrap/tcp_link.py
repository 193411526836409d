"""TCP between the processes of a job: the link that all their groups share."""

from __future__ import annotations

import json
import socket
import weakref
from typing import Any

from .. import _core, errors
from ..environment.settings import Settings
from .rendezvous import Rendezvous

#: Those of this process, by their jobs. Groups that are made without a parent find theirs here.
_links: weakref.WeakValueDictionary[str, Any] = weakref.WeakValueDictionary()


def known_links() -> dict[str, int]:
    """This process's rank in each link that it has, by the link's job."""
    return {job: link.rank for job, link in _links.items()}


def join(rendezvous: Rendezvous, settings: Settings, known: list[dict[str, int]], job: str) -> tuple[Any, list[int]]:
    """A link that has the ranks of a group, and the rank of each in it. Collective.

    known: every rank's known_links(). job: 32 hexadecimal digits, the same on all ranks, for a new link where they have
    none in common.
    """
    common = next((each for each in known[0] if all(each in links for links in known)), None)
    if common:
        return _links[common], [links[common] for links in known]
    return _make_link(rendezvous, settings, job), list(range(rendezvous.size))


def _make_link(rendezvous: Rendezvous, settings: Settings, job: str) -> Any:
    """Collective; what is wrong on one rank, such as an interface that it does not have, all raise."""
    link: Any = None
    mine: list[Any] = []
    wrong = ["", ""]
    try:
        rails = [_core.own_hosts(name)[0] for name in settings.interfaces]
        hosts = _core.own_hosts(settings.interface or ",".join(settings.interfaces))
        link = _core.TcpLink(bytes.fromhex(job), rendezvous.rank, rendezvous.size, settings.heartbeat)
        mine = [socket.gethostname(), hosts, link.port, rails]
    except errors.Error as error:
        wrong = [type(error).__name__, str(error)]
    facts = [json.loads(fact) for fact in rendezvous.allgather(json.dumps([mine, wrong]).encode())]
    for rank, (_, (name, sentence)) in enumerate(facts):
        if name:
            raise getattr(errors, name)(f"{sentence} (on rank {rank})")
    link.connect([tuple(place) for place, _ in facts], settings.interfaces, settings.timeout)
    _links[job] = link
    return link


def forget_links() -> None:
    """The next group makes a new link: in those that there are, the others count this process as lost."""
    _links.clear()


def flush() -> None:
    """At exit: until what this process has told others has arrived; not for long."""
    for link in list(_links.values()):
        link.flush()
