"""Parses a user-written list of party names, separated by commas, spaces or line ends. Comments start with #."""

import re

from ...base.logger import log
from ...errors import InvalidArgument
from .certificates import check_party


def parse_parties(operation: str, source: str, text: str) -> list[str]:
    """Returns the party names in `text`. source: the file or option, for messages. Raises InvalidArgument."""
    lines = [re.sub(r"(^|[\s,])#.*", "", line.lstrip("\ufeff")).strip() for line in text.split("\n")]
    has_other_separators = sum(map(bool, lines)) > 1 or "," in "".join(lines)
    found: dict[str, None] = {}  # an ordered set
    for number, line in enumerate(lines, 1):
        place = f"{operation}: {source}, line {number}"
        for name in re.findall(r"[^\s,]+", line):
            if not check_party(place, name).strip("-"):
                raise InvalidArgument(f"{place}: {name!r} stands alone, wanted only names, and comments after #")
            if name in found:
                raise InvalidArgument(f"{place}: parties has {name!r} 2 times, wanted each name once")
            found[name] = None
        if has_other_separators and re.search(r"[^\s,]\s+[^\s,]", line):
            log.warning("%s: each word of %r counts as a party, since a name has no spaces", place, line)
    if not found:
        raise InvalidArgument(f"{operation}: {source} names no party, wanted the names in their certificates")
    return list(found)
