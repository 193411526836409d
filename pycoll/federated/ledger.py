"""The privacy ledger: how many rounds ran with which noise and sampling rate. See docs/systems/federated.md.

It is a grow-only counter. Each Federation counts under a random name of its own, and two ledgers merge by the larger
of each count. So loading a checkpoint, whether older or from another branch, neither loses a round nor counts it twice.
"""

import math
import secrets
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping
from typing import Any

from ..base.logger import counted, log
from ..training.state.state_dicts import Entries
from .privacy import NO_PRIVACY, Accountant, Mechanism

VERSION = 1
COUNT_LIMIT = 1 << 63  # Counts and client numbers are below it.
_ROUND_COUNT_KEY = -1  # In place of a client, it marks the count of the rounds themselves.
_ASSUMED_RUN_ID = "assumed"  # The run that stands for the rounds of a state without a ledger.

#: By run, mechanism and client.
Counts = Counter[tuple[str, Mechanism, int]]


class Ledger:
    """Counts the rounds and updates that have spent privacy, by mechanism (kind of noise, its level and sampling rate).

    store: is called with state_dict() to write it to disk, before a method that has increased epsilon returns.
    """

    def __init__(self, counts: Counts | None = None, store: Callable[[dict[str, Any]], None] | None = None) -> None:
        self._counts: Counts = counts or Counter()
        self._store, self._run_id = store, secrets.token_hex(8)
        self._has_stored_infinity = False
        self.accountant = Accountant()

    def record_round(self, mechanism: Mechanism) -> None:
        """Counts an attempt at a round, before it starts. It spends all clients' privacy, unless the noise is local."""
        if mechanism == NO_PRIVACY:
            # Epsilon cannot grow further, so these rounds need no run's name, and only the first waits for the disk.
            self._counts["", mechanism, _ROUND_COUNT_KEY] += 1
            if not self._has_stored_infinity:
                self._write()
                self._has_stored_infinity = True
            return
        self._counts[self._run_id, mechanism, _ROUND_COUNT_KEY] += 1
        if mechanism.kind == "central":
            self._write()

    def record_updates(self, mechanism: Mechanism, clients: Collection[int]) -> None:
        """Counts an update for each of these clients, before they can send it. Only local noise is counted this way."""
        if mechanism.kind == "local" and clients:
            self._counts.update((self._run_id, mechanism, int(client)) for client in clients)
            self._write()

    def merge(self, counts: Counts) -> None:
        if counts - self._counts:
            self._counts |= counts
            self._write()

    def rounds(self) -> Counter[Mechanism]:
        """Returns the number of attempts at rounds by mechanism, including void and repeated ones."""
        rounds = Counter[Mechanism]()
        for (_, mechanism, client), count in self._counts.items():
            if client == _ROUND_COUNT_KEY:
                rounds[mechanism] += count
        return rounds

    def spent(self) -> Counter[Mechanism]:
        """Returns how often each mechanism has run on the client that has lost the most privacy."""
        shared = Counter[Mechanism]()
        local: dict[int, Counter[Mechanism]] = defaultdict(Counter)
        for (_, mechanism, client), count in list(self._counts.items()):
            if mechanism.kind != "local":
                shared[mechanism] += count
            elif client != _ROUND_COUNT_KEY:
                local[client][mechanism] += count
        return shared + max(local.values(), key=_privacy_loss, default=Counter())

    def assume(self, mechanism: Mechanism, rounds: int, asked: Mapping[int, int]) -> None:
        """Adds the rounds of a checkpoint that was saved without a ledger, assuming that they ran with `mechanism`.

        Later calls reuse the mechanism of the first call.
        asked: each client's number of updates.
        """
        mechanism = next((each for run, each, _ in self._counts if run == _ASSUMED_RUN_ID), mechanism)
        counts = {_ROUND_COUNT_KEY: rounds, **(asked if mechanism.kind == "local" else {})}
        self.merge(Counter({(_ASSUMED_RUN_ID, mechanism, client): count for client, count in counts.items()}))

    def warn_of_assumption(self) -> None:
        for (run, mechanism, client), count in self._counts.items():
            if (run, client) == (_ASSUMED_RUN_ID, _ROUND_COUNT_KEY):
                log.warning(
                    "federation: a state had no privacy ledger, so epsilon assumes %s with %s",
                    counted(count, "earlier round"),
                    mechanism,
                )

    def state_dict(self) -> dict[str, Any]:
        """Returns the counts as plain values that JSON preserves. counts_in() is the inverse."""
        entries: dict[tuple[str, Mechanism], dict[str, Any]] = {}
        for (run, mechanism, client), count in self._counts.items():
            blank = {"run": run, **mechanism._asdict(), "rounds": 0, "clients": [], "updates": []}
            entry = entries.setdefault((run, mechanism), blank)
            if client == _ROUND_COUNT_KEY:
                entry["rounds"] = count
            else:
                entry["clients"].append(client)
                entry["updates"].append(count)
        return {"version": VERSION, "entries": list(entries.values())}

    def _write(self) -> None:
        if self._store:
            self._store(self.state_dict())


def counts_in(saved: Entries) -> Counts:
    """Reads a Ledger.state_dict(). Raises InvalidArgument if it is damaged or newer."""
    if not isinstance(entries := saved.versioned(VERSION).get("entries"), list):
        raise saved.wrong("entries", "a list")
    counts: Counts = Counter()
    for index, each in enumerate(entries):
        entry = saved.within(f"entries.{index}", each)
        run, kind, noise, rate = entry.get("run"), entry.get("kind"), entry.get("noise"), entry.get("rate")
        clients, updates = entry.wholes("clients", COUNT_LIMIT), entry.wholes("updates", COUNT_LIMIT)
        for key, is_right, wanted in (
            ("run", isinstance(run, str), "a name"),
            ("kind", kind in ("none", "central", "local"), "none, central or local"),
            ("noise", _is_finite(noise) and noise >= 0, "a finite number of at least 0"),
            ("noise", kind != "none" or noise == 0, "0 for rounds without privacy"),
            ("rate", _is_finite(rate) and 0 < rate <= 1, "a number above 0 and at most 1"),
            ("rate", kind == "central" or rate == 1, "1, since sampling amplifies only central privacy"),
            ("rounds", entry.whole("rounds") < COUNT_LIMIT, f"at most {COUNT_LIMIT - 1}"),
            ("updates", len(updates) == len(clients), "a count for each client"),
        ):
            if not is_right:
                raise entry.wrong(key, wanted)
        for client, count in (_ROUND_COUNT_KEY, entry.whole("rounds")), *zip(clients, updates, strict=True):
            counts[run, Mechanism(kind, noise, rate), client] += count
    return +counts


def _is_finite(got: Any) -> bool:
    return isinstance(got, (int, float)) and not isinstance(got, bool) and abs(got) <= sys.float_info.max


def _privacy_loss(updates: Counter[Mechanism]) -> float:
    """Returns the sum of count / noise^2 over a client's updates, by which clients' privacy losses can be compared.

    At every order, the Renyi divergence of these Gaussian mechanisms is proportional to that sum.
    """
    return sum(count / each.noise / each.noise if each.noise else math.inf for each, count in updates.items())
