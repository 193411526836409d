"""The sites that a user names, by PYCOLL_SITE on each host or by PYCOLL_SITES for all (docs/sums.md)."""

from __future__ import annotations

import socket
from collections.abc import Sequence

from .. import _core
from ..errors import InvalidArgument

Listed = tuple[tuple[str, ...], ...]


def listed_sites(text: str) -> Listed:
    """The host names, addresses or ranks of each site. Raises InvalidArgument."""
    sites = tuple(tuple(entry.strip().lower() for entry in site.split(",")) for site in text.split("/") if text)
    entries = [entry for site in sites for entry in site]
    if "" in entries or len(set(entries)) < len(entries):
        raise InvalidArgument(f'PYCOLL_SITES is "{text}", wanted each host or rank once, as in a,b/c,d')
    return sites


def own_site(name: str, listed: Listed, rank: int) -> str:
    """Empty if nothing names it. Hosts that a list lacks are in one further site."""
    if name or not listed:
        return name
    host = socket.gethostname().lower()
    for entry in (host, host.partition(".")[0], str(rank), *_core.own_hosts("")):
        for number, site in enumerate(listed):
            if entry in site:
                return f"listed {number}"
    return "unlisted"


def setting_for(site_of: Sequence[int], hosts: Sequence[str], ranks: Sequence[int]) -> str:
    """The variable that names these sites: by hosts, or by ranks if a host name occurs in several."""
    has_unique_names = len(set(zip(site_of, hosts, strict=True))) == len(set(hosts))
    sites: dict[int, dict[str, None]] = {}
    for site, name in zip(site_of, hosts if has_unique_names else map(str, ranks), strict=True):
        sites.setdefault(site, {})[name] = None
    return "PYCOLL_SITES=" + "/".join(",".join(names) for names in sites.values())
