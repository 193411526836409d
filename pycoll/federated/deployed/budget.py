"""A party's own privacy accounting and limits, which depend on nothing that the server sends."""

import copy
from collections import Counter

from ...base.logger import log
from ...errors import InvalidArgument
from ..ledger import Ledger
from ..method import Method
from ..privacy import Mechanism
from ..protocol import Topic
from .deployment import Party


class Budget:
    """Enforces a party's privacy limits, and records its updates in its ledger.

    Raises InvalidArgument for a method that cannot meet the party's limits.
    """

    def __init__(self, settings: Party, method: Method, ledger: Ledger) -> None:
        # The copy keeps the limits that were checked, even if the program later changes its object.
        self._settings, self._ledger, self._privacy = copy.copy(settings), ledger, method.privacy
        self._has_limits = settings.budget is not None or settings.least_noise is not None
        self._is_exhausted = False
        if not self._has_limits:
            return
        if self._mechanism().kind == "central":
            log.warning("federation: this party's limits rely on the server adding the noise; with Local they do not")
            if method.evaluate_every:
                log.warning("federation: this party has privacy limits and sends no metrics, because they get no noise")
        self.allows(Topic.UPDATE)  # A missing accountant fails now, and not within a round.

    def allows(self, topic: Topic) -> bool:
        """Returns whether the party's privacy limits allow it to send one more vector of this topic.

        A party with limits sends only updates, since metrics and label counts get no noise.
        """
        if topic != Topic.UPDATE:
            return not self._has_limits
        budget, delta = self._settings.budget, self._settings.delta
        if budget is not None and not self._is_exhausted:
            epsilon = self._ledger.accountant.epsilon(self._ledger.spent() + Counter([self._mechanism()]), delta)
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
        """Records an update in the ledger, before it is sent. Raises Error if the ledger cannot be written."""
        self._ledger.record_round(mechanism := self._mechanism())
        self._ledger.record_updates(mechanism, [0])  # The server could give the party another number each time.

    def _mechanism(self) -> Mechanism:
        """Returns the privacy mechanism of the next update.

        Raises InvalidArgument if it has too little noise for the party's limits. The result is not cached, since a
        subclass of Privacy may change its noise.
        """
        # A party cannot check how the server samples, so it claims no amplification.
        mechanism, least = Mechanism.of(self._privacy, self._privacy, rate=1.0), self._settings.least_noise
        if self._has_limits and (not mechanism.noise or mechanism.noise < (least or 0)):
            wanted = f"of at least {least:g}" if least else "above 0 for a budget"
            raise InvalidArgument(f"Party: the method has {mechanism}, wanted noise {wanted}")
        return mechanism
