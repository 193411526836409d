"""Which roles and parties may do what."""

from __future__ import annotations

import json
import re
import unicodedata
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from urllib.parse import quote, unquote

from ..errors import InvalidArgument
from ..files import parse_json, read_text
from ..logger import log
from .certificates import ROLES, Identity

POLICY = "policy.json"
_PARTY = "party:"
_TOKEN = re.compile(r'"(?:[^"\\]|\\.)*"|[][{}]|[^][{}\s,:]+')  # of valid JSON, without its commas and colons
_LIST_OR_PATTERN = re.compile(r'[][,;:*?|"<>=]')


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
        if who.role in self.deny or _folded(who.party) in _denied_parties(self.deny):
            return False
        return not {who.role, _PARTY + who.party}.isdisjoint(getattr(self, action))

    def denied_beyond(self, parties: Iterable[str]) -> list[str]:
        """The entries of `deny` that name a party, but none of these."""
        known = set(map(_folded, parties))
        return [name for name in self.deny if name not in ROLES and known.isdisjoint(_denied_parties((name,)))]

    @staticmethod
    def read(operation: str, path: Path) -> Policy:
        """What the file leaves out stays as by default. Raises InvalidArgument."""
        text = read_text(operation, path)
        try:
            if not text.strip():
                raise ValueError("is empty, wanted JSON")
            if not isinstance(given := parse_json(text + "\n"), dict):  # With a line end, errors name their line.
                raise ValueError(f'has a {type(given).__name__}, wanted {{"join": [...], ...}}')
            return Policy(**_actions_in(text, f"{operation}: {path}"))
        except ValueError as error:
            raise InvalidArgument(f"{operation}: {path} {error}") from None


def _actions_in(text: str, source: str) -> dict[str, tuple[str, ...]]:
    """Walks the tokens of a valid JSON object, because `json` keeps neither lines nor repeated keys."""

    def wrong(token: re.Match[str], wanted: str) -> ValueError:
        line = text.count("\n", 0, token.start()) + 1
        return ValueError(f"has {token[0]} in line {line}, wanted {wanted}")

    actions: dict[str, tuple[str, ...]] = {}
    tokens = _TOKEN.finditer(text, text.index("{") + 1)
    while (token := next(tokens))[0] != "}":
        if (action := json.loads(token[0])) not in vars(Policy()):
            raise wrong(token, f"one of {', '.join(vars(Policy()))}")
        if action in actions:
            raise wrong(token, "each key once, and this one is repeated")
        if (token := next(tokens))[0] != "[":
            raise wrong(token, f'a list for "{action}"')
        names = []
        while (token := next(tokens))[0] != "]":
            name = json.loads(token[0]) if token[0].startswith('"') else ""
            if wanted := _wanted_instead(name):
                raise wrong(token, wanted)
            if sign := _LIST_OR_PATTERN.search(name.removeprefix(_PARTY)):
                hint = f"if {sign[0]!r} is part of the name, write it as {quote(sign[0])}"
                doubt = wrong(token, f"one whole name in each entry; {hint}")
                if action == "deny":
                    raise doubt
                # A released policy may grant to "Acme, Inc.", and a mistyped grant lets nobody in.
                log.warning("%s %s", source, doubt)
            names.append(unquote(name))
        actions[action] = tuple(names)
    return actions


def _wanted_instead(name: str) -> str:
    """Empty for a valid entry. A company's CA may issue names that `pycoll keys` does not, such as "Clinic A"."""
    if name in ROLES:
        return ""
    if not name.startswith(_PARTY) or not (party := name.removeprefix(_PARTY)):
        return f'{", ".join(ROLES)} or "{_PARTY}NAME"'
    if party != party.strip() or not party.isprintable():
        return "a name without surrounding spaces or invisible characters"
    return "a name of at most 64 characters" if len(unquote(party)) > 64 else ""


@cache
def _denied_parties(deny: tuple[str, ...]) -> frozenset[str]:
    """An entry such as "party:a b" may mean one party or two, so it denies in both readings."""
    names = [_folded(name.removeprefix(_PARTY)) for name in deny if name.startswith(_PARTY)]
    return frozenset([*names, *re.findall(r"[\w.@-]+", " ".join(names))])


def _folded(name: str) -> str:
    return unicodedata.normalize("NFKC", name).casefold()
