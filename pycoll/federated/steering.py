"""Plain values that a server sends with each round, such as a learning rate. They travel as JSON."""

import json
import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import numpy as np

from ..base.arguments import check_number, check_whole
from ..base.files import parse_json
from ..errors import InvalidArgument

Config = Mapping[str, Any]
MOST_BYTES = 1 << 16
_SCALAR_TYPES = (bool, int, float, str, type(None))


class Steering:
    """Builds the config that the server sends with each round.

    is_remote: whether the clients train in other processes, which do not see what on_round changes on the server.
    """

    def __init__(self, clients: Any, *, is_remote: bool) -> None:
        self._clients, self._is_remote = clients, is_remote
        self._changed_settings: set[str] = set()  # settings of the clients that on_round has changed

    def message(self, config: Config | Callable[[int], Config] | None, round: int) -> bytes:
        """Returns a round's config as JSON, or b"" if there is nothing to send.

        Raises InvalidArgument if the config is not a dict of valid plain values, or is too large.
        """
        given = config(round) if callable(config) else {} if config is None else config
        caller = f"Federation.run: in round {round}, config"
        if not isinstance(given, Mapping):
            raise InvalidArgument(f"{caller} is {given!r}, wanted a dict of plain values")
        values = {name: getattr(self._clients, name) for name in self._changed_settings} | dict(given)
        values = {name: _as_python_scalar(value) for name, value in values.items()}
        _check_config(caller, self._clients, values)
        message = json.dumps(values).encode() if values else b""
        if len(message) > MOST_BYTES:
            raise InvalidArgument(f"{caller} has {len(message)} bytes as JSON, wanted at most {MOST_BYTES}")
        return message

    @contextmanager
    def around_callback(self) -> Iterator[None]:
        """Wraps a call of on_round, and detects the attributes that it sets on clients that train in other processes.

        Settings such as lr are sent with later rounds. Any other scalar or function raises InvalidArgument.
        """
        before = dict(getattr(self._clients, "__dict__", {})) if self._is_remote else {}
        yield
        for name, old in before.items():
            new = _as_python_scalar(getattr(self._clients, name, old))
            is_plain = isinstance(new, _SCALAR_TYPES) and isinstance(old := _as_python_scalar(old), _SCALAR_TYPES)
            if name.startswith("_") or new is old or (is_plain and repr(new) == repr(old)):
                continue
            if is_plain and name in _settings_of(self._clients):
                self._changed_settings.add(name)
            elif is_plain or callable(new):
                raise InvalidArgument(
                    f"Federation.run: on_round has set the clients' {name!r} only on the server, where no client "
                    "trains; wanted the value in run(config=), or kept outside the clients"
                )


def configure(clients: Any, message: bytes) -> None:
    """Applies the server's config, which `message` has as JSON, to the clients.

    Only the clients get the values, so the server cannot change a Method or a party's privacy limits this way. Raises
    InvalidArgument if the config is malformed, or has a key that the clients do not take.
    """
    caller = "Federation.run: the server's config"
    try:
        values = parse_json(message.decode())
    except ValueError:
        values = None
    if not isinstance(values, dict):
        raise InvalidArgument(f"{caller} is not a JSON object, wanted a dict of plain values")
    _check_config(caller, clients, values)
    if not hasattr(clients, "configure") and (names := sorted(values.keys() - _settings_of(clients))):
        raise InvalidArgument(
            f"{caller} has {names[0]!r:.80}, wanted a method configure(config) in {type(clients).__name__}, which "
            f"takes {', '.join(_settings_of(clients)) or 'nothing'} without one"
        )
    for name in values.keys() & _settings_of(clients):
        setattr(clients, name, values.pop(name))
    if values:
        clients.configure(values)


def _settings_of(clients: Any) -> tuple[str, ...]:
    """Returns the attributes of pycoll's own clients that a server may set."""
    return getattr(type(clients), "_round_settings", ())


def _as_python_scalar(value: Any) -> Any:
    return value.item() if isinstance(value, np.generic) else value


def _check_config(caller: str, clients: Any, values: Config) -> None:
    for name, value in values.items():
        is_finite = not isinstance(value, float) or math.isfinite(value)
        if not (isinstance(name, str) and isinstance(value, _SCALAR_TYPES) and is_finite):
            raise InvalidArgument(
                f"{caller} has {name!r:.80}: {value!r:.80}, wanted a string with a finite number, string, bool or None"
            )
        if name in _settings_of(clients) and name in ("epochs", "batch"):
            check_whole(caller, name, value, int(name == "batch"))
        elif name in _settings_of(clients):
            check_number(caller, name, value, least=0)
