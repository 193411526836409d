"""The link speed inside this process's site, for groups that stay within the site (docs/reference/algorithms.md)."""

from collections.abc import Sequence
from dataclasses import dataclass

from ..environment.link_speed import LinkSpeed, PinnedSpeed
from .roster import Roster, found_site


@dataclass
class _SiteLink:
    site: str = ""  # It is empty until the process has been in a group of several sites.
    round_trip: float = 0.0  # seconds to the farthest rank of the site, as timed by the kernel
    speed: LinkSpeed | None = None  # None until a group inside the site has probed it

    def note(self, roster: Roster, rank: int, tcp_ranks: Sequence[int]) -> None:
        """Updates the recorded speed and round-trip time inside this site from a new group whose sites are known.

        tcp_ranks: each rank's number in the roster's TCP link, if that is used.
        """
        sites = roster.site_of()
        if roster.outer_speed and roster.speed:
            self.speed = roster.speed
        if not (any(sites) and roster.speed):
            return
        # Each search numbers its sites anew.
        name = roster.peers[rank].site
        if (site := f"{name} {found_site['search'] * (name == found_site['site'])}") != self.site:
            self.site, self.round_trip, self.speed = site, 0.0, None
        near = [other for i, other in enumerate(tcp_ranks) if sites[i] == sites[rank] and i != rank]
        if roster.tcp_link and near:
            self.round_trip = max(map(roster.tcp_link.round_trip_to, near))

    def known_speed(self, pinned: LinkSpeed | None) -> LinkSpeed | None:
        return pinned.inside if isinstance(pinned, PinnedSpeed) else self.speed


site_link = _SiteLink()
