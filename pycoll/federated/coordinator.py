"""The server's logic for one training round: client sampling, retries, privacy accounting and the optimizer's step."""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial

import numpy as np

from .aggregate import Mean
from .global_model import GlobalModel
from .ledger import Ledger
from .links import Link
from .method import Method
from .privacy import Central, Mechanism
from .rounds import Cohort, Report, Round
from .schema import Schema

_ATTEMPTS = 3  # A deployed server tries a round this often if missing parties make it void.


@dataclass
class Coordinator:
    """Runs the server's training rounds.

    Its methods take the server's current Method, since a program may replace that between rounds.
    """

    schema: Schema
    model: GlobalModel
    cohort: Cohort
    ledger: Ledger
    asked: Counter[int] = field(default_factory=Counter)  # rounds by client

    def mechanism(self, method: Method) -> Mechanism:
        rate = method.sample.rate(self.cohort.count) if isinstance(method.privacy, Central) else 1
        return Mechanism.of(self.schema.method.privacy, method.privacy, rate)

    def train(
        self, method: Method, number: int, link: Link, await_missing: Callable[[], list[int]], config: bytes
    ) -> Round:
        """Trains one round, and returns the Round of its last attempt. A void (discarded) attempt may be retried.

        await_missing: called after a void attempt; returns the clients that are available for a retry, if any.
        """
        random, sample, clients = self._sampling_generator(method, number), method.sample, self.cohort.count
        mechanism, schema = self.mechanism(method), replace(self.schema, method=method)
        record = partial(self.ledger.record_updates, mechanism)
        begin = partial(Round, link, schema, cohort=self.cohort, record=record, config=config)
        report = Report(number, sample.draw(random, clients))
        for retries_left in reversed(range(_ATTEMPTS)):
            self.ledger.record_round(mechanism)
            self.asked.update(report.asked)
            update = (round := begin(report)).update(self.model.rounded)
            if update is not None or not (retries_left and (present := await_missing())):
                break
            chosen = report.asked
            # The same sample could lack those clients again. Central's accounting needs one drawn from all clients.
            if isinstance(method.privacy, Central):
                chosen = sample.draw(random, clients)
            elif len(chosen) < clients:
                chosen = [present[each] for each in sample.draw(random, len(present))]
            report = Report(number, chosen, late=report.late, missing=report.missing)
        if update is not None:
            self._step(method, update, report)
        return round

    def _sampling_generator(self, method: Method, number: int) -> np.random.Generator:
        """Returns the random generator that samples a round's clients.

        Privacy amplification needs samples that are secret and independent, also in a repeated round.
        """
        if method.seed is None and method.privacy:
            return np.random.default_rng()
        is_central = isinstance(method.privacy, Central)
        return np.random.default_rng([method.seed or 0, self.ledger.rounds().total() if is_central else number])

    def _step(self, method: Method, update: np.ndarray, report: Report) -> None:
        with np.errstate(over="ignore"):
            report.norm = float(np.linalg.norm(update))
        scratch = update if type(method.aggregate) is Mean else None  # A custom rule may keep its result.
        if not self.model.step(update, scratch):
            report.void = "the model or the optimizer's state would not be finite; max_norm would bound the updates"
