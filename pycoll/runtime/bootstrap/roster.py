"""The roster: what a group's ranks know of each other. Derived groups inherit it instead of exchanging it again."""

import math
from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, NamedTuple

from ...errors import TransportError
from ..environment.cgroup import Quotas
from ..environment.link_speed import LinkSpeed

#: This process's result of the last search for sites. A group reuses it if all its ranks were in that search.
found_site: dict[str, Any] = {"search": "", "site": "", "is_split": False, "speedup": 0}
#: The name and the result of the last probe of the link's speed that this process took part in.
found_speed: dict[str, Any] = {"probe": "", "speed": None}


class Peer(NamedTuple):
    """The facts about a rank that stay fixed while it lives."""

    member: Any  # _core.Member
    host: str
    node: str  # equal for ranks that can share memory
    mpi_rank: int | None  # its rank in the roster's MPI link
    mpi_devices: bool  # its MPI takes device memory
    quotas: Quotas = ()
    process: tuple[int, ...] = ()  # its pid, when it was started, and its launcher.worlds_from_torch
    site: str = ""  # equal for ranks that no slow link divides


@dataclass(frozen=True)
class Roster:
    """The ranks of a group, in order, and the links between them."""

    peers: list[Peer]
    job: str  # the id of the job's first group; "" until that is made
    link: Any | None  # _mpi.Link, if MPI has started the ranks
    tcp_link: Any | None = None  # _core.TcpLink, if they need one
    avoids_mpi: bool = False  # MPI does not encrypt, and the job is secure or its user has not chosen MPI.
    found_speedup: float = math.inf  # how many times faster links are inside sites, as measured by the search
    speed: LinkSpeed | None = None  # None until it is measured, and where no link divides the ranks.
    outer_speed: LinkSpeed | None = None  # the speed between the job's sites, if these ranks are all inside one

    def why_not_mpi(self) -> str:
        """Returns why the MPI that started the ranks cannot carry their data, with the remedy, or "" if it can."""
        if self.avoids_mpi:
            return "MPI would send a secure job's data in plaintext; leave the transport at auto"
        if self.link and not self.link.has_threads:
            return (
                "MPI runs below MPI_THREAD_MULTIPLE, which heartbeats and asynchronous calls need; call pycoll.init() "
                "or import mpi4py.MPI before the library that initializes MPI, or use an MPI that has that level"
            )
        return ""

    def only(self, ranks: Iterable[int]) -> Roster:
        """Returns the roster of some of the ranks, in the given order."""
        part = replace(self, peers=[self.peers[rank] for rank in ranks])
        return part.inside_site() if any(self.site_of()) and not any(part.site_of()) else part

    def inside_site(self) -> Roster:
        """Returns a copy for ranks that all lie in one site of a job that has several.

        The speed between the sites becomes `outer_speed`, and `speed` is None until it is measured inside the site.
        """
        return replace(self, speed=None, outer_speed=self.speed)

    @cached_property
    def _ranks_by_node(self) -> dict[str, list[int]]:
        ranks: dict[str, list[int]] = {}
        for rank, peer in enumerate(self.peers):
            ranks.setdefault(peer.node, []).append(rank)
        return ranks

    def nodes(self) -> dict[str, int]:
        """Maps each node's key to its index. Nodes are numbered in the order of their lowest ranks."""
        return {node: number for number, node in enumerate(self._ranks_by_node)}

    def node_of(self) -> list[int]:
        """Returns each rank's node index."""
        nodes = self.nodes()
        return [nodes[peer.node] for peer in self.peers]

    def site_of(self) -> list[int]:
        """Returns each rank's site index. Sites are numbered in the order of their lowest ranks."""
        numbers: dict[str, int] = {}
        return [numbers.setdefault(peer.site, len(numbers)) for peer in self.peers]

    def site_speedup(self) -> float:
        """Returns how many times faster links are inside sites than between them, the same on all ranks.

        A measured ratio is rounded down to a power of two, and is at least 1. The result is infinite if there is one
        site, or if the user has named the sites without giving a ratio.
        """
        return self.found_speedup if any(self.site_of()) else math.inf

    def neighbours(self, rank: int) -> list[int]:
        """Returns the ranks on the node of `rank`, itself included."""
        return list(self._ranks_by_node[self.peers[rank].node])

    def ranks_by_node(self) -> list[list[int]]:
        return list(map(list, self._ranks_by_node.values()))

    def shares_memory(self) -> bool:
        """Whether any node has more than one rank."""
        return len(self._ranks_by_node) < len(self.peers)

    def transport(self, wanted: str) -> str:
        """Returns the transport between the ranks: "mpi", "tcp", or "shm" if they need no network.

        wanted: the user's setting, which may be "auto". Raises TransportError if these ranks cannot use that transport.
        """
        nodes = self._ranks_by_node
        if len(nodes) > 1 and wanted == "shm":
            raise TransportError(
                f"init: ranks are on {len(nodes)} nodes ({', '.join(node.split()[0] for node in nodes)}), but "
                "transport is shm, and memory is shared inside one node only: leave the transport at auto"
            )
        if len(self.peers) == 1 or wanted == "shm" or (wanted == "auto" and len(nodes) == 1):
            return "shm"
        if wanted == "mpi" and not self.link:
            raise TransportError(
                "init: transport is mpi, but this process was not started by MPI; start it with mpirun or srun"
            )
        if wanted == "mpi" and (why := self.why_not_mpi()):
            raise TransportError(f"init: transport is mpi, but {why}")
        return ("mpi" if self.link and not self.why_not_mpi() else "tcp") if wanted == "auto" else wanted
