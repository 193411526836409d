"""Reads the sites that a user names, by PYCOLL_SITE on each host or by PYCOLL_SITES for all.

A site is a set of hosts with no slow link between them, such as one data centre.
"""

import math
import re
import socket
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from itertools import chain

from ... import _core
from ...base.logger import log
from ...errors import InvalidArgument

Listed = tuple[tuple[str, ...], ...]
_SPEEDUP_SEPARATOR = "/speedup="
_FEW_HOSTS = 16  # pattern::kFewRanks


def listed_sites(text: str) -> Listed:
    """Parses PYCOLL_SITES into the host names, addresses or ranks of each site. Raises InvalidArgument."""
    if not text:
        return ()
    hosts = text.lower().partition(_SPEEDUP_SEPARATOR)[0]
    sites = tuple(map(_entries, hosts.split("/")))
    words = [word.strip() for word in re.split("[,/]", hosts)]
    if "" in words or all(len(set(each)) < len(each) for each in (words, list(chain(*sites)))):
        raise InvalidArgument(f'PYCOLL_SITES is "{text}", wanted each host or rank once, as in a,b/c,d')
    return sites


def listed_speedup(text: str) -> int:
    """Returns how many times faster links are inside sites than between them, from "/speedup=N" in PYCOLL_SITES.

    Returns 0 if that is not given. Raises InvalidArgument if N is not a positive integer.
    """
    _, is_given, factor = text.lower().partition(_SPEEDUP_SEPARATOR)
    if is_given and not re.fullmatch(r"[1-9][0-9]{0,8}", factor):
        raise InvalidArgument(
            f'PYCOLL_SITES is "{text}", wanted a whole factor at its end, as in a,b/c,d{_SPEEDUP_SEPARATOR}4'
        )
    return int(factor or 0)


def _entries(site: str) -> tuple[str, ...]:
    """Returns one site's hosts or ranks. Text that is not a host list is kept as written, for the warning to quote."""
    from .hostlist import parse_hosts  # Most jobs list no sites, and start sooner without it.

    if not re.search(r"(^|,)\s*\d+[\s:]+\d+\s*(,|$)", site):  # The parser would take a second rank for slots.
        with suppress(InvalidArgument):
            return tuple(host.address for host in parse_hosts("PYCOLL_SITES", site))
    return tuple(entry.strip() for entry in site.split(","))


def own_entries(listed: Listed, *ranks: int) -> list[str]:
    """Returns the entries of PYCOLL_SITES (`listed`) that match this host or these ranks, in order of precedence."""
    if not listed:
        return []
    host, entries = socket.gethostname().lower(), set(chain(*listed))
    names = [host, host.partition(".")[0], *map(str, ranks), *_core.own_hosts("")]
    full = [entry for entry in entries if entry.startswith(f"{host}.")]
    return [name for name in names if name in entries] + (full if len(full) == 1 else [])


def own_site(name: str, listed: Listed, rank: int) -> str:
    """Returns the name of this rank's site, or "" if no setting names it.

    name: PYCOLL_SITE, which takes precedence.
    listed: the parsed PYCOLL_SITES. Hosts that it does not list form one further site.
    """
    if name or not listed:
        return name
    own = own_entries(listed, rank)
    return next((f"listed {i}" for entry in own for i, site in enumerate(listed) if entry in site), "unlisted")


def warn_of_unmatched(listed: Listed, matched: set[str]) -> None:
    """Warns of entries in PYCOLL_SITES that match nothing, or occur in several sites.

    matched: the entries that match a host or a rank of the job.
    """
    counts = Counter(entry for site in listed for entry in dict.fromkeys(site))
    if unused := [entry for entry in counts if entry not in matched]:
        log.warning(
            "init: no host or rank matches %s in PYCOLL_SITES, wanted a list such as a[1-4],b/c,d", _quoted(unused)
        )
    if repeated := [entry for entry, count in counts.items() if count > 1]:
        log.warning("init: PYCOLL_SITES has %s in several sites, of which the first counts", _quoted(repeated))


@cache
def warn_of_case(names: frozenset[str]) -> None:
    """Warns once if site names differ only in case, and so were probably meant to be the same."""
    counts = Counter(name.casefold() for name in names)
    if similar := sorted(name for name in names if counts[name.casefold()] > 1):
        log.warning("the site names %s differ only in case, and count as different sites", _quoted(similar))


def warn_of_unnamed(hosts: Sequence[str], names: Sequence[str]) -> None:
    """Warns if only some ranks have named their site, after ranks have joined a job of several sites."""
    if any(names) and not all(names):
        log.warning(
            'grow: %s names no site while %s is in "%s", so the job has several sites, and sends dense sums inside '
            "each; on a flat network, give all hosts the same PYCOLL_SITE, or none",
            *(hosts[names.index("")], hosts[names.index(max(names))], max(names)),
        )


def _quoted(names: list[str]) -> str:
    return ", ".join(f'"{name}"' for name in names[:4]) + (f" and {len(names) - 4} more" if names[4:] else "")


def setting_for(site_of: Sequence[int], hosts: Sequence[str], ranks: Sequence[int], speedup: float = math.inf) -> str:
    """Formats the ranks' sites as a "PYCOLL_SITES=..." setting that reproduces them.

    It lists host names, or ranks if a host name occurs in several sites.

    site_of, hosts, ranks: each rank's site index, host name and number.
    speedup: how many times faster links are inside sites. It is appended if it is finite, unless the job is small and
        only one or two single hosts lie outside the largest site, since no codec then depends on it.
    """
    has_unique_names = len(set(zip(site_of, hosts, strict=True))) == len(set(hosts))
    sites: dict[int, dict[str, None]] = {}
    for site, name in zip(site_of, hosts if has_unique_names else map(str, ranks), strict=True):
        sites.setdefault(site, {})[name] = None
    *smaller, largest = sorted(map(len, sites.values()))
    has_only_slow_hosts = smaller in ([1], [1, 1]) and largest + len(smaller) <= _FEW_HOSTS
    end = "" if has_only_slow_hosts or math.isinf(speedup) else f"{_SPEEDUP_SEPARATOR}{speedup:.0f}"
    return "PYCOLL_SITES=" + "/".join(",".join(names) for names in sites.values()) + end
