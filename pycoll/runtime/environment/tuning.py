"""The table that `pycoll tune` measured, which names the fastest algorithm for each range of message sizes."""

import json
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from ... import _core
from ...base.files import read_checked_json
from ...base.formats import check_version, damaged
from ...base.logger import log
from ...base.quantities import parse_bytes
from ...errors import InvalidArgument

VERSION = 1
_ADVICE = "delete it or tune again"

#: (collective, transport, ranks, least bytes, algorithm, whether it is for CUDA arrays)
Rule = tuple[str, str, int, int, str, bool]


def rules_over(transport: str, rules: list[Rule]) -> list[tuple[str, bool, int, int, str, bool]]:
    """Returns the tuning table's rows for one transport, in the C++ core's form.

    That form has a flag for shared memory in place of the transport's name.
    """
    return [(kind, over == "shm", *rest) for kind, over, *rest in rules if over == transport]  # type: ignore[misc]


def algorithm_names() -> tuple[str, ...]:
    """Returns all names that algo= accepts."""
    return tuple(_core.ALGOS)


def load_rules(path: Path) -> list[Rule]:
    """Returns the rows of the tuning table in a file, or an empty list if there is no such file.

    Raises InvalidArgument if the file is damaged or from a later release.
    """
    try:
        if not path.is_file():
            return []
    except OSError:  # The file is in a folder that this user may not enter.
        return []
    try:
        table, is_intact = read_checked_json("init", path)
    except InvalidArgument as error:
        raise InvalidArgument(f"{error}; {_ADVICE}") from None
    check_table_version("init", path, table)
    try:
        rules = rules_of(table, is_intact)
    except ValueError as error:
        raise damaged("init", path, f"{error}; {_ADVICE}") from None
    log.info("algorithms chosen by %s, %d entries", path, len(rules))
    return rules


def check_table_version(operation: str, path: Path, table: Any) -> None:
    """Raises InvalidArgument if a later release wrote the tuning table, which must be neither read nor replaced."""
    version = table.get("version") if isinstance(table, dict) else None
    if isinstance(version, int) and version > VERSION:
        check_version(operation, path, version, VERSION)


def rules_of(table: Any, is_intact: bool) -> list[Rule]:
    """Returns a Rule for each entry of a tuning table that read_checked_json() has parsed.

    is_intact: the file's checksum matches. Raises ValueError if it does not, or if the table is malformed.
    """
    if not isinstance(table, dict) or not isinstance(table.get("entries"), list):
        raise ValueError('it has no list of "entries", as a table of `pycoll tune` has')
    if table.get("version", VERSION) != VERSION:
        raise ValueError(f"its version is {_short_json(table['version'])}, wanted {VERSION}")
    rules = []
    for number, entry in enumerate(table["entries"], 1):
        try:
            rules.append(_parse_rule(entry))
        except ValueError as error:
            raise ValueError(f"in entry {number}, {error}") from None
    if not is_intact:
        raise ValueError('its checksum does not match (after editing it by hand, remove its entry "crc32")')
    return rules


def _parse_rule(entry: Any) -> Rule:
    if not isinstance(entry, dict):
        raise ValueError(f"{_short_json(entry)} stands where an object was wanted")
    return (
        _choice_field(entry, "collective", _core.KINDS[1:]),
        _choice_field(entry, "transport", ("shm", "mpi", "tcp", "alone")),
        _integer_field(entry, "ranks", 1, 2**31 - 1),
        _integer_field(entry, "bytes", 0, 2**64 - 1),
        _choice_field(entry, "algo", algorithm_names()),
        entry.get("device") is not None and _choice_field(entry, "device", ("cpu", "cuda")) == "cuda",
    )


def _choice_field(entry: dict[str, Any], key: str, names: Sequence[str]) -> str:
    given = entry.get(key)
    if isinstance(given, str) and (name := given.strip().lower()) in names:
        return name
    raise _field_error(entry, key, f"one of {', '.join(names)}")


def _integer_field(entry: dict[str, Any], key: str, least: int, most: int) -> int:
    with suppress(ValueError):
        if least <= (number := parse_bytes(str(entry.get(key)))) <= most:
            return number
    raise _field_error(entry, key, f"a whole number from {least} to {most}")


def _field_error(entry: dict[str, Any], key: str, wanted: str) -> ValueError:
    return ValueError(f'"{key}" is {_short_json(entry[key]) if key in entry else "missing"}, wanted {wanted}')


def _short_json(value: Any) -> str:
    return json.dumps(value)[:60]
