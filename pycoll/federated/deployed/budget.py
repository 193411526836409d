"""A party's own privacy account and limits. Nothing that the server says enters them."""

from __future__ import annotations

from collections import Counter

from ...errors import InvalidArgument
from ...logger import log
from ..ledger import Ledger
from ..method import Method
from ..privacy import Mechanism, epsilon_of
from ..protocol import Topic
from .deployment import Party


class Budget:
    """Raises InvalidArgument for a method that cannot meet the party's limits."""

    def __init__(self, settings: Party, method: Method, ledger: Ledger) -> None:
        self._settings, self._ledger, privacy = settings, ledger, method.privacy
        # A party cannot check how the server samples, so it claims no amplification.
        self._mechanism = Mechanism.of(privacy, privacy, rate=1.0)
        self._has_limits = settings.budget is not None or settings.least_noise is not None
        self._is_exhausted = False
        if not self._has_limits:
            return
        if not privacy or not self._mechanism.noise or self._mechanism.noise < (settings.least_noise or 0):
            wanted = f"of at least {settings.least_noise:g}" if settings.least_noise else "above 0 for a budget"
            raise InvalidArgument(f"Party: the method has {self._mechanism}, wanted noise {wanted}")
        if privacy.seed is not None:
            raise InvalidArgument("Party: the noise has a seed, wanted seed=None with a budget or a least noise")
        if self._mechanism.kind == "central":
            log.warning("federation: this party's limits rely on the server adding the noise; with Local they do not")
        if method.evaluate_every:
            log.warning("federation: this party has privacy limits and sends no metrics, because they get no noise")
        self.allows(Topic.UPDATE)  # A missing accountant fails now, and not within a round.

    def allows(self, topic: Topic) -> bool:
        """Whether one more vector may leave."""
        if topic != Topic.UPDATE:
            return not self._has_limits
        budget, delta = self._settings.budget, self._settings.delta
        if budget is not None and not self._is_exhausted:
            epsilon = epsilon_of(self._ledger.spent() + Counter([self._mechanism]), delta)
            if epsilon > budget:
                self._is_exhausted = True
                log.warning(
                    "federation: this party refuses further rounds: one more makes epsilon %.4g at delta %g, and its "
                    "budget is %g",
                    epsilon,
                    delta,
                    budget,
                )
        return not self._is_exhausted

    def spend(self) -> None:
        """Call it before an update leaves. Raises Error if the ledger cannot be written."""
        self._ledger.record_round(self._mechanism)
        self._ledger.record_updates(self._mechanism, [0])  # The server could give the party another number each time.
