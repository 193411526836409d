"""The access policy of a secure job: which roles and parties may perform which actions.

Unknown keys and roles in a policy file are refused. These likely mistakes are accepted with a warning, and read so that
they admit nobody by accident:

    a repeated key                      every "deny" counts; of other keys, the last one
    , ; or | in a denied name           each part is denied too, ignoring case
    other list or glob characters       they are part of the name; "party:Acme%2C Inc." avoids the warning
    spaces or invisibles around a name  they are part of the name, but "deny" also matches the name without them
    a name of over 64 characters        the whole name matches nobody

With "exact_names": true, names are neither percent-decoded nor split. With false, "deny" matches names and their words,
ignoring case.
"""

import json
import re
import unicodedata
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import quote, unquote

from ...base.files import parse_json, read_text
from ...base.logger import log
from ...errors import InvalidArgument
from .certificates import ROLES, Identity

POLICY = "policy.json"
_ACTIONS = "join", "fetch", "watch", "evict", "deny", "train"
_OPTIONS = "exact_names", "suspend_if_unreadable"
_PARTY_PREFIX = "party:"
_MOST_WARNINGS = 20  # about the places of one file
_TOKEN = re.compile(r'"(?:[^"\\]|\\.)*"|[][{}]|[^][{}\s,:]+')  # of valid JSON, without its commas and colons
_LIST_OR_PATTERN = re.compile(r'[][,;:*?|"<>=]')
_SEPARATOR = re.compile("[,;|]")
_WORD = re.compile(r"[\w.@-]+")


@dataclass(frozen=True)
class Policy:
    """For each action, the roles and "party:NAME" entries that may perform it. Those under `deny` may do nothing.

    exact_names: whether `deny` matches only whole names, case-sensitively; see _matches().
    as_typed: (action, entry) pairs in their original spelling, for entries that were percent-decoded or trimmed. Both
        spellings match.
    lists: the denied names that contain , ; or |, and so may be lists of parties.
    """

    join: tuple[str, ...] = ("member", "admin")
    fetch: tuple[str, ...] = ("member", "client", "admin")
    watch: tuple[str, ...] = ("member", "observer", "admin")
    evict: tuple[str, ...] = ("admin",)
    deny: tuple[str, ...] = ()
    train: tuple[str, ...] = ("member", "client", "admin")
    exact_names: bool | None = None
    suspend_if_unreadable: bool = True
    as_typed: frozenset[tuple[str, str]] = frozenset()
    lists: frozenset[str] = frozenset()
    _denied: dict[str, bool] = field(default_factory=dict, init=False, repr=False, compare=False)  # by party

    def allows(self, identity: Identity, action: str) -> bool:
        if identity.party not in self._denied:  # It is cached so that each warning is logged once.
            self._denied[identity.party] = self._denies(identity.party)
        if identity.role in self.deny or self._denied[identity.party]:
            return False
        return identity.role in getattr(self, action) or self._lists_party(identity.party, action)

    def denied_beyond(self, parties: Iterable[str]) -> list[str]:
        """Returns the party entries of `deny` that match none of `parties`."""
        known = set(parties)
        folded = set(map(_fold_name, known))
        return [entry for entry in self.deny if entry not in ROLES and not self._matches(entry, known, folded)]

    def facts(self) -> dict[str, Any]:
        """Returns the policy's fields for the audit log."""
        options = (name for name in _OPTIONS if getattr(self, name) != getattr(Policy, name))
        return {name: getattr(self, name) for name in (*_ACTIONS, *options)}

    def _lists_party(self, party: str, action: str) -> bool:
        return _PARTY_PREFIX + party in getattr(self, action) or (action, _PARTY_PREFIX + party) in self.as_typed

    def _matches(self, entry: str, parties: set[str], folded: set[str]) -> bool:
        """Whether an entry of `deny` matches one of the parties. folded: their names, normalized and case-folded.

        "party:a b" may mean one party or two, so it denies "a b", "a" and "b". By default, a word with capitals matches
        only a party in the same case: "Old Clinic" reads as one name, and does not deny "clinic".
        """
        name = entry.removeprefix(_PARTY_PREFIX)
        parts = _SEPARATOR.split(name) if name in self.lists else ()
        if any(_fold_name(_trimmed(part).removeprefix(_PARTY_PREFIX).strip(" \"'[]")) in folded for part in parts):
            return True
        if self.exact_names is None:
            return _fold_name(name) in folded or any(word in parties or word in folded for word in _WORD.findall(name))
        return name in parties if self.exact_names else _resembles(entry, folded)

    def _denies(self, party: str) -> bool:
        if self._lists_party(party, "deny"):
            return True
        entries, folded = [each for each in self.deny if each not in ROLES], {_fold_name(party)}
        for entry in entries:
            if self._matches(entry, {party}, folded):
                log.warning(
                    'secure: the policy denies party %r, because it resembles %r; "exact_names": true would admit it',
                    *(party, entry),
                )
                return True
        for entry in entries:
            if _resembles(entry, folded):
                log.warning(
                    'secure: %r in the policy does not deny party %r; that takes %r, or "exact_names": false',
                    entry,
                    party,
                    _PARTY_PREFIX + party,
                )
                break
        return False

    @staticmethod
    def read(operation: str, path: Path) -> Policy:
        """Reads a policy file. Missing keys keep their defaults. Raises InvalidArgument for a bad or missing file."""
        text = read_text(operation, path)
        try:
            if not text.strip():
                raise ValueError("is empty, wanted JSON")
            if not isinstance(given := parse_json(text + "\n"), dict):  # With a line end, errors name their line.
                raise ValueError(f'has a {type(given).__name__}, wanted {{"join": [...], ...}}')
            suspicious = list(_suspicious_tokens(text, is_exact=given.get("exact_names") is True))
        except ValueError as error:
            raise InvalidArgument(f"{operation}: {path} {error}") from None
        for token, wanted in suspicious[:_MOST_WARNINGS]:
            log.warning("%s: %s %s", operation, path, _describe_token(token, wanted))
        if len(suspicious) > _MOST_WARNINGS:
            log.warning("%s: %s has %d suspicious places in all", operation, path, len(suspicious))
        actions: dict[str, Any] = {action: tuple(given[action]) for action in _ACTIONS if action in given}
        actions["deny"] = tuple(_deny_entries_in(json.loads(text, object_pairs_hook=tuple)))
        options = {name: given[name] for name in _OPTIONS if name in given}
        if options.get("exact_names"):
            return Policy(**actions, **options)
        normalized: dict[str, Any] = {
            action: tuple(_normalized(action, name) for name in names) for action, names in actions.items()
        }
        as_typed = {
            (action, name) for action, names in actions.items() for name in set(names) - set(normalized[action])
        }
        lists = {
            _normalized("deny", name).removeprefix(_PARTY_PREFIX) for name in actions["deny"] if _SEPARATOR.search(name)
        }
        return Policy(**normalized, **options, as_typed=frozenset(as_typed), lists=frozenset(lists))


def _deny_entries_in(value: Any, is_under_deny: bool = False) -> Iterator[str]:
    """Yields the entries under every "deny" key of a parsed policy, also in values that a repeated key would hide.

    value: parsed JSON in which each object is a tuple of (key, value) pairs.
    """
    if isinstance(value, (tuple, list)):
        for key, each in value if isinstance(value, tuple) else enumerate(value):
            yield from _deny_entries_in(each, is_under_deny or key == "deny")
    elif isinstance(value, str) and is_under_deny:
        yield value if value in ROLES else _PARTY_PREFIX + value.removeprefix(_PARTY_PREFIX)


def _describe_token(token: re.Match[str], wanted: str) -> str:
    """Returns the error phrase "has TOKEN in line N, wanted ...".

    It counts the lines before the token, which is slow, so call it only for tokens that are reported.
    """
    line = token.string.count("\n", 0, token.start()) + 1
    return f"has {token[0]} in line {line}, wanted {wanted}"


def _suspicious_tokens(text: str, *, is_exact: bool) -> Iterator[tuple[re.Match[str], str]]:
    """Yields each token of a policy file that is probably a mistake, with a phrase for what is expected instead.

    Raises ValueError for an unknown key or role, or a value of the wrong type. is_exact: "exact_names" is true.
    """
    members: dict[str, list[re.Match[str]]] = {}
    for key, *value in _members_of(text):
        if (name := json.loads(key[0])) not in (*_ACTIONS, *_OPTIONS):
            raise ValueError(_describe_token(key, f"one of {', '.join((*_ACTIONS, *_OPTIONS))}"))
        if name in members:
            yield key, 'each key once; this one is repeated, and only the last counts, except for "deny"'
        members[name] = value
    for name, (first, *rest) in members.items():
        if name in _OPTIONS and first[0] not in ("true", "false"):
            raise ValueError(_describe_token(first, f'true or false for "{name}"'))
        if name in _ACTIONS and first[0] != "[":
            raise ValueError(_describe_token(first, f'a list for "{name}"'))
        for token in rest[:-1]:
            if (entry := json.loads(token[0]) if token[0].startswith('"') else "") in ROLES:
                continue
            if not entry.startswith(_PARTY_PREFIX) or not (party := entry.removeprefix(_PARTY_PREFIX)):
                raise ValueError(_describe_token(token, f'{", ".join(ROLES)} or "{_PARTY_PREFIX}NAME"'))
            if party != _trimmed(party):
                yield token, "a name without surrounding spaces or invisible characters"
            elif len(unquote(party)) > 64:
                yield token, "a name of at most 64 characters"
            elif (sign := _LIST_OR_PATTERN.search(party)) and not is_exact:
                hint = f"if it is one name, write {sign[0]!r} as {quote(sign[0])}"
                yield token, f"one whole name in each entry; {hint}"


def _members_of(text: str) -> Iterator[list[re.Match[str]]]:
    """Yields, for each member of a valid JSON object, the tokens of its key and value.

    The json module cannot be used for this, since it drops line numbers and repeated keys.
    """
    member, depth = [], 0
    for token in _TOKEN.finditer(text, text.index("{") + 1, text.rindex("}")):
        member.append(token)
        depth += (token[0] in ("[", "{")) - (token[0] in ("]", "}"))
        if not depth and len(member) > 1:
            yield member
            member = []


def _normalized(action: str, entry: str) -> str:
    """Percent-decodes a policy entry, and trims spaces and invisible characters from it if `action` is "deny".

    Other entries are not trimmed: a stray space must neither let a denied party in, nor grant anything.
    """
    if action == "deny" and entry not in ROLES:
        entry = _PARTY_PREFIX + (_trimmed(name := entry.removeprefix(_PARTY_PREFIX)) or name)
    return unquote(entry)


def _resembles(entry: str, folded: set[str]) -> bool:
    name = _fold_name(entry.removeprefix(_PARTY_PREFIX))
    return not folded.isdisjoint((name, *_WORD.findall(name)))


def _trimmed(name: str) -> str:
    return "".join(filter(str.isprintable, name)).strip()


def _fold_name(name: str) -> str:
    return unicodedata.normalize("NFKC", name).casefold()
