"""Lists of hosts and host files, as Open MPI, MPICH, PBS, SGE, Slurm, Horovod and DeepSpeed write them.

docs/reference/launching.md has the usual forms. `max_slots` counts only without `slots`, and the fields `ifhn` and
`binding` of MPICH are ignored. A name cannot begin with "-" or contain control characters.
"""

import ipaddress
import itertools
import math
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from ...base.files import read_text
from ...errors import InvalidArgument

MOST_ENTRIES = 200_000  # counted after ranges are expanded; PBS writes one entry for each slot
MOST_SLOTS = 100_000  # of one entry
LONGEST_LINE = 1 << 20  # characters
LONGEST_NAME = 512  # characters, with the user; DNS allows 253

_FORMS = "NAME, NAME:SLOTS or NAME slots=SLOTS"
_ENTRY = re.compile(r"(?:[^,\[]|\[[^\[\]]*\]|\[)+")  # a comma inside brackets belongs to a range
_NAME = re.compile(r"(?:[^\s:\[\]]|\[[^\s\[\]]*\])+")
_SGE_LINE = re.compile(r"(\S+\s+\d+)\s+(?:[^\s,=@]+@[^\s,=]+(?:\s+\S+)?|[^\s,=]+\s+(?:UNDEFINED|<NULL>))")
_BINDING = re.compile(r"(?<=\sbinding=user):[\d,+]*\d")  # MPICH's list of cores, whose commas separate no hosts
_SLOTS_KEYS = ("slots", "slot", "cpu", "count", "ncpus")
_MAX_SLOTS_KEYS = ("max_slots", "slots_max", "max_cpu", "cpu_max", "max_count", "count_max")
_USER_KEYS = ("user", "username", "user_name")
_SITE_KEYS = ("site",)
_IGNORED_KEYS = ("ifhn", "binding")  # MPICH's; PYCOLL_INTERFACE and --bind choose these


@dataclass(frozen=True)
class Host:
    """One entry of a host list.

    name: in the form that ssh accepts, so an IPv6 address has no brackets. slots: None if the entry states none.
    """

    name: str
    slots: int | None = None
    site: str = ""

    @property
    def address(self) -> str:
        """The name without the user."""
        return self.name.rpartition("@")[2]

    @property
    def ranks(self) -> int:
        return self.slots or 1

    def __str__(self) -> str:
        name = f"{self.name.removesuffix(self.address)}[{self.address}]" if ":" in self.address else self.name
        return name if self.slots is None else f"{name}:{self.slots}"


def parse_hosts(source: str, text: str) -> list[Host]:
    """Returns the entries of a comma-separated host list, in order.

    Raises InvalidArgument if the list is malformed or empty. source: the option or variable, for that message.
    """
    return _parse_lines(source, [(source, text)])


def read_hostfile(option: str, path: Path) -> list[Host]:
    """Returns the entries of a host file, in order. Raises InvalidArgument, which names the file and the line."""
    lines = enumerate(read_text(option, path).split("\n"), 1)
    # Files that were joined by `cat` have a byte order mark in the middle.
    texts = ((number, line.partition("#")[0].removeprefix("\ufeff")) for number, line in lines if line)
    return _parse_lines(
        f"{option}: {path}", ((f"{option}: {path}, line {number}", text) for number, text in texts if text)
    )


def place(entries: Sequence[Host], ranks: int | None = None) -> list[Host]:
    """Distributes `ranks` ranks over hosts, and returns the hosts that get any, with `slots` set to their rank counts.

    Slots are filled in order, as mpirun does, and all are filled if `ranks` is None. If no entry states slots, the
    entries share `ranks` evenly. Raises ValueError if there are too few slots.
    """
    counts = [entry.ranks for entry in entries]
    if ranks is not None and all(entry.slots is None for entry in entries):
        each, extra = divmod(ranks, len(entries))
        counts = [each + (i < extra) for i in range(len(entries))]
    left = sum(counts) if ranks is None else ranks
    if left > sum(counts):
        raise ValueError(f"-n is {ranks}, but the hosts have {sum(counts)} slots")
    names: dict[str, str] = {}
    placed: dict[str, int] = {}
    sites: dict[str, str] = {}
    for entry, count in zip(entries, counts, strict=True):
        if taken := min(count, left):
            same = "localhost" if is_local(entry) else entry.name.removesuffix(entry.address) + entry.address.lower()
            name = names.setdefault(same, entry.name)
            placed[name] = placed.get(name, 0) + taken
            sites[name] = sites.get(name) or entry.site
            left -= taken
    return [Host(name, count, sites.get(name, "")) for name, count in placed.items()]


def is_local(host: Host) -> bool:
    """Whether a host's ranks are started without ssh."""
    return host.name.lower() in ("localhost", "127.0.0.1")


def _parse_lines(source: str, lines: Iterable[tuple[str, str]]) -> list[Host]:
    found: list[Host] = []
    for where, line in lines:
        if len(line) > LONGEST_LINE:
            raise InvalidArgument(f"{where}: it has {len(line):,} characters, and the limit is {LONGEST_LINE:,}")
        line = _BINDING.sub("", line)
        of_sge = _SGE_LINE.fullmatch(line.strip())
        for entry in filter(None, map(str.strip, [of_sge[1]] if of_sge else _ENTRY.findall(line))):
            try:
                found += _hosts_of(entry, MOST_ENTRIES - len(found))
            except ValueError as error:
                shown = entry if len(entry) <= 80 else f"{entry[:77]}..."
                raise InvalidArgument(f"{where}: {shown!r} is not a valid host: {error}") from None
    if not found:
        raise InvalidArgument(f"{source}: no host is named")
    return found


def _hosts_of(entry: str, capacity: int) -> list[Host]:
    if not re.sub(r"[\t\N{NO-BREAK SPACE}]", "", entry).isprintable():
        raise ValueError("it has a control character, or an invisible one")
    word = entry.split(None, 1)[0]
    user, at, address = word.rpartition("@")
    if _is_ipv6(address):
        pattern, rest = f"{user}{at}[{address}]", entry[len(word) :]
    elif found := _NAME.match(entry):
        pattern, rest = found[0], entry[found.end() :]
    else:
        raise ValueError(f"wanted {_FORMS}, with an IPv6 address in brackets as in [::1]:2")
    slots, login, site = _parse_attributes(rest)
    if login and "@" not in pattern:
        pattern = f"{login}@{pattern}"
    return [Host(_checked_name(name), slots, site) for name in _expand(pattern, capacity)]


def _is_ipv6(text: str) -> bool:
    if text.count(":") < 2:
        return False
    try:
        return bool(ipaddress.IPv6Address(text).version)
    except ValueError:
        return False


def _parse_attributes(text: str) -> tuple[int | None, str, str]:
    """Parses the slots, the user and the site from the text after a host name."""
    if not text:
        return None, "", ""
    words = re.sub(" ?= ?", "=", " ".join(text.strip().removeprefix(":").split())).split()
    if not words or not re.match(r"[\s:]", text):
        raise ValueError(f"wanted {_FORMS}")
    if "=" not in words[0]:
        words[0] = f"slots={words[0]}"
    stated: dict[tuple[str, ...], str] = {}
    for word in words:
        key, equals, value = word.partition("=")
        kinds = (_SLOTS_KEYS, _MAX_SLOTS_KEYS, _USER_KEYS, _SITE_KEYS, *((name,) for name in _IGNORED_KEYS))
        kind = next((kind for kind in kinds if key.lower().replace("-", "_") in kind), None)
        if not equals or not value:
            raise ValueError(f"wanted {_FORMS}, and commas or line ends between hosts")
        if kind is None:
            hint = "; a port belongs in --ssh or ~/.ssh/config" if key == "port" else ""
            raise ValueError(
                f"{key[:40]}= is unknown, wanted slots=, max_slots=, user=, site=, ifhn= or binding={hint}"
            )
        if stated.setdefault(kind, value) != value:
            raise ValueError(f"it states {kind[0]} twice")
    slots, most = (_parse_slots(stated[kind]) if kind in stated else None for kind in (_SLOTS_KEYS, _MAX_SLOTS_KEYS))
    if slots and most and slots > most:
        raise ValueError("it has more slots than max_slots")
    return slots or most, stated.get(_USER_KEYS, ""), stated.get(_SITE_KEYS, "")


def _parse_slots(text: str) -> int:
    if not re.fullmatch(r"\d{1,18}", text) or not 1 <= int(text) <= MOST_SLOTS:
        hint = ", and an IPv6 address in brackets as in [::1]:2" if ":" in text else ""
        raise ValueError(f"wanted {_FORMS}, with 1 to {MOST_SLOTS:,} slots{hint}")
    return int(text)


def _expand(pattern: str, capacity: int) -> Iterator[str]:
    """Yields the host names that a pattern such as "n[08-10,12]" stands for.

    Raises ValueError, before it generates any, if there would be more than `capacity`.
    """
    user, at, address = pattern.rpartition("@")
    if re.fullmatch(r"\[[^\[\],]+\]", address):  # brackets around a whole address are those of IPv6
        parts = [user + at + address[1:-1]]
    else:
        parts = re.split(r"\[([^\[\]]*)\]", pattern)
    groups = [[_parse_range(text) for text in group.split(",")] for group in parts[1 : 2 * LONGEST_NAME : 2]]
    if sum(map(len, parts[::2])) + len(parts) // 2 > LONGEST_NAME:
        raise ValueError(f"its name is longer than the limit of {LONGEST_NAME} characters")
    if math.prod(sum(len(numbers) for numbers, _ in group) for group in groups) > capacity:
        raise ValueError(f"it takes the list over the limit of {MOST_ENTRIES:,} entries")
    choices = [[f"{number:0{width}}" for numbers, width in group for number in numbers] for group in groups]
    for chosen in itertools.product(*choices):
        yield "".join(itertools.chain(*zip(parts[::2], (*chosen, ""), strict=True)))


def _parse_range(text: str) -> tuple[range, int]:
    """Returns the numbers of "08-10" or "12", and how many digits they are padded to."""
    found = re.fullmatch(r"(\d{1,18})(?:-(\d{1,18}))?", text)
    if not found or int(found[1]) > int(found[2] or found[1]):
        raise ValueError("wanted ascending numbers in its brackets, as in node[01-04,7]")
    return range(int(found[1]), int(found[2] or found[1]) + 1), len(found[1])


def _checked_name(name: str) -> str:
    user, at, address = name.rpartition("@")
    if name.startswith("-") or address.startswith("-"):
        raise ValueError("it begins with -, so ssh and mpirun would take it for an option")
    if address.startswith("^"):
        raise ValueError("hosts cannot be excluded with ^; leave it out")
    if not address or (at and not user) or ":" in user or re.search(r"[=\[\]]", name):
        raise ValueError(f"wanted {_FORMS}")
    if len(name) > LONGEST_NAME:
        raise ValueError(f"its name is longer than the limit of {LONGEST_NAME} characters")
    return name
