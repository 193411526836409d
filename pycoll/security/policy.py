"""Which roles and parties may do what."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from ..errors import InvalidArgument
from ..files import read_json
from .certificates import ROLES, Identity

POLICY = "policy.json"
_PARTY = "party:"


@dataclass(frozen=True)
class Policy:
    """For each action, roles and "party:NAME". Those under `deny` may do nothing, whatever the others say."""

    join: tuple[str, ...] = ("member", "admin")
    fetch: tuple[str, ...] = ("member", "client", "admin")
    watch: tuple[str, ...] = ("member", "observer", "admin")
    evict: tuple[str, ...] = ("admin",)
    deny: tuple[str, ...] = ()
    train: tuple[str, ...] = ("member", "client", "admin")

    def allows(self, who: Identity, action: str) -> bool:
        names = {who.role, _PARTY + who.party}
        return names.isdisjoint(self.deny) and not names.isdisjoint(getattr(self, action))

    @staticmethod
    def read(operation: str, path: Path) -> Policy:
        """What the file leaves out stays as by default. Raises InvalidArgument."""
        given, actions = read_json(operation, path), list(vars(Policy()))
        if not isinstance(given, dict):
            raise InvalidArgument(f'{operation}: {path} has a {type(given).__name__}, wanted {{"join": [...], ...}}')
        for action, names in given.items():
            if action not in actions:
                raise InvalidArgument(f"{operation}: {path} has {action!r}, wanted one of {', '.join(actions)}")
            if not (isinstance(names, list) and all(map(_is_name, names))):
                raise InvalidArgument(
                    f"{operation}: {path} has {names!r} for {action!r}, wanted a list of {', '.join(ROLES)} or "
                    f'"{_PARTY}NAME"'
                )
        return Policy(**{action: tuple(names) for action, names in given.items()})


def _is_name(name: object) -> bool:
    return isinstance(name, str) and (name in ROLES or (name.startswith(_PARTY) and name != _PARTY))
