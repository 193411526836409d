"""The server's side of one round: sends requests to the clients, and validates and aggregates their replies."""

import math
import time
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np

from ..base.logger import log
from ..base.migrations import lift_added_fields
from ..errors import TransportError
from .aggregate import Accumulator, TooFewUpdates, is_finite
from .bounds import bounded_samples, bounded_update
from .custom_rules import accumulator_of
from .fusion import Fisher
from .links import POLL_INTERVAL, Link, Record
from .privacy import Central
from .protocol import DECLINED, NOTHING, OUT_OF_RANGE, REFUSED, TOO_HEAVY, Form, Kind, Reply, Request, Topic
from .schema import Schema
from .summary import Summary, Totals

_NOT_FINITE = "sent an update that is not finite"


@dataclass
class Report:
    """The server's summary of a round.

    `metrics` lacks a metric that is not finite at a client, or whose sum exceeds 2^62 under secure aggregation. It
    is empty if clients with local buffers have evaluated. The log says why. `train_metrics` is empty for
    custom clients, and with secure aggregation or privacy. `labels` is None if too few clients were present.
    """

    round: int
    asked: list[int]  # the clients that were sampled
    reported: list[int] = field(default_factory=list)  # those whose updates count
    refused: list[int] = field(default_factory=list)  # those whose updates were not finite or malformed
    late: int = 0  # answers to earlier requests that came meanwhile, and were not used
    void: str | None = None  # why the round changed nothing
    norm: float = 0.0  # of the aggregated update
    sent: int = 0  # bytes
    received: int = 0
    seconds: float = 0.0
    missing: dict[int, str] = field(default_factory=dict)  # a sentence for each client that was at fault or absent
    evaluated: list[int] = field(default_factory=list)  # the clients that have evaluated the round's result
    metrics: dict[str, float] = field(default_factory=dict)  # over all their test samples, or the central ones
    client_metrics: dict[int, dict[str, float]] = field(default_factory=dict)  # none under secure aggregation
    labels: list[int] | None = None  # the samples of each class, in round 0 with count_labels
    train_metrics: dict[str, float] = field(default_factory=dict)  # over the last epoch of the updates that count

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(lift_added_fields(state, Report(0, [])))


@dataclass
class Cohort:
    """The number and names of a federation's clients, and the state that their rounds share.

    parties: the clients' names in a deployment; empty in a simulation.
    is_wide: whether a client's weighted update has been too large for a secure sum, so that later sums use
        FixedPoint.widened().
    """

    count: int
    parties: Sequence[str]
    is_wide: bool = False


class Round:
    """One attempt at a round on the server, which fills in `report`.

    record: is called with the clients that are about to be asked for an update, for privacy accounting.
    config: the round's values of Federation.run(config=), as JSON.
    """

    def __init__(
        self, link: Link, schema: Schema, report: Report, cohort: Cohort, record: Record, config: bytes
    ) -> None:
        self.report, self._config = report, config
        if link.has_summaries and (schema.training.length or schema.evaluation != Summary(schema.metrics)):
            schema = schema.with_form(Form.SUMMARIES)
        self._link, self._schema, self._method = link, schema, schema.method
        self._training_totals = Totals(schema.trained)
        self._cohort, self._client_count, self._parties, self._record_updates = (
            cohort,
            cohort.count,
            cohort.parties,
            record,
        )

    def update(self, parameters: np.ndarray) -> np.ndarray | None:
        """Collects the updates, and returns their aggregate as float64[count], or None if the round is void."""
        report, common = self.report, self._schema.for_clients(parameters, self.report.round)
        mean, weight = self._secure_mean(common) if self._method.secure else self._aggregate(common)
        report.refused = sorted(set(report.refused) - set(report.reported))
        report.missing = {client: report.missing[client] for client in sorted(report.missing.keys() - report.reported)}
        report.train_metrics = {name: x for name, x in self._training_totals.results()[0].items() if math.isfinite(x)}
        if report.void:
            return None
        if isinstance(self._method.privacy, Central):
            # A fixed divisor: the number of those who reported is not part of what the noise hides.
            expected = self._method.sample.rate(self._client_count) * self._client_count
            total = np.zeros(parameters.size) if mean is None else mean * weight
            return self._method.privacy.noisy(total, report.round) / expected
        if mean is not None and is_finite(mean):
            return mean
        clients, rule = len(report.reported), type(self._method.aggregate).__name__
        if not clients:
            flaws = {why.endswith(_NOT_FINITE) for why in map(report.missing.__getitem__, report.refused)}
            refused = f", {len(report.refused)} had updates that are {'not finite' if all(flaws) else 'refused'}"
            report.void = f"none of {len(report.asked)} clients reported{refused * bool(flaws)}"
        elif weight:
            report.void = f"the aggregated update of {clients} clients is not finite"
        else:
            report.void = f"all {clients} clients that reported have 0 samples, and {rule} weighs updates by samples"
        return None

    def evaluate(self, parameters: np.ndarray, *, is_last: bool) -> None:
        """Lets all clients evaluate the parameters, and puts the metrics into the report.

        is_last: the run ends with these parameters, so they bypass the downlink codec.
        """
        report = self.report
        if is_last and self._method.downlink:
            self._schema = self._schema.with_form(self._schema.form | Form.UNROUNDED)
        common, everyone = self._schema.for_clients(parameters, report.round), list(range(self._client_count))
        totals, report.client_metrics, report.evaluated = Totals(self._schema.evaluated), {}, []
        if not self._method.secure:
            for reply in self._ask(Topic.METRICS, Kind.PLAIN, dict.fromkeys(everyone, NOTHING), common):
                if reply.samples and reply.body.size == totals.sums.nbytes:
                    totals.add(vector := reply.body.view(float), reply.samples)
                    report.client_metrics[reply.client] = dict(zip(totals.summary.names, vector.tolist(), strict=False))
            report.evaluated = list(report.client_metrics)
        elif summed := self._secure_sum(Topic.METRICS, everyone, common):
            totals.add_split(*summed[:2])
            report.evaluated = summed[2]
        report.metrics = self._metrics_of(totals)

    def _metrics_of(self, totals: Totals) -> dict[str, float]:
        """Returns the global model's metrics over all evaluated samples, and logs why any are absent."""
        model, (metrics, absent) = self._schema.model, totals.results()
        if not totals.samples:
            model.warn_once(
                "Report.metrics is empty, since no test samples, or those of too few clients, were evaluated"
            )
        elif local := model.local_buffers:
            model.warn_once(
                f"Report.metrics is empty, since each client evaluates with its own {local[0]!r}, which the server's "
                "model lacks; see Report.client_metrics, or give the server a central test set"
            )
            return {}
        for name in absent:
            if name not in totals.summary.not_means:
                why = "it is not finite at a client" + ", or too large for a secure sum" * bool(self._method.secure)
            elif self._method.privacy:
                why = "it is no mean, and privacy keeps its states with the clients"
            else:
                why = "it is no mean, and its states cannot be summed"
            model.warn_once(f"Report.metrics lacks {name!r}, since {why}; a central test set would give it")
        return metrics

    def count_labels(self) -> None:
        if summed := self._secure_sum(Topic.LABELS, list(range(self._client_count)), NOTHING):
            self.report.labels = [int(count) for count in np.rint(summed[0])]

    # ---- Updates

    def _aggregate(self, common: np.ndarray) -> tuple[np.ndarray | None, int]:
        """Collects unmasked updates. Returns their aggregate (None if there is none) and their total sample count."""
        report, weight = self.report, 0
        parameters = self._schema.parameters_in(common)
        accumulator = accumulator_of(self._method.aggregate, self._schema.model, parameters, report.round)
        for reply in self._ask(Topic.UPDATE, Kind.PLAIN, dict.fromkeys(report.asked, NOTHING), common):
            if why := self._add(accumulator, reply):
                self._note_missing(Topic.UPDATE, reply.client, why)
            else:
                report.reported.append(reply.client)
                weight += reply.samples
            reply.body = NOTHING  # This frees the memory for the next reply.
        try:
            # A rule that weighs by samples divides 0 by 0 if nobody has any; update() says so.
            with np.errstate(all=None if weight else "ignore"):
                return accumulator.result() if report.reported else None, weight
        except ZeroDivisionError, FloatingPointError:
            if weight:
                raise
        except TooFewUpdates as error:
            report.void = str(error)
        return None, 0

    def _add(self, accumulator: Accumulator, reply: Reply) -> str:
        """Validates a reply's update and adds it to the accumulator.

        Returns why it is refused, or "" if it was added.
        """
        schema, body, fisher = self._schema, reply.body, []
        nbytes, first = schema.count * schema.dtype.itemsize, 8 * schema.trained.length
        if body.size < first:
            return f"sent {body.size} bytes, wanted {first} of training metrics and an update"
        trained, body = body[:first].view(float), body[first:]
        if isinstance(self._method.aggregate, Fisher):
            if body.size < nbytes:
                return f"sent {body.size} bytes, wanted {nbytes} of Fisher information and an update"
            fisher, body = [body[:nbytes].view(schema.dtype)], body[nbytes:]
            if not is_finite(fisher[0]) or fisher[0].min() < 0:
                return "sent Fisher information that is negative or not finite"
        if self._method.codec:
            try:
                update = schema.decoded(body)
            except TransportError as error:
                return f"sent an update that does not decode: {error}"
        elif body.size == nbytes:
            update = body.view(schema.dtype)
        else:
            return f"sent an update of {body.size} bytes, wanted {nbytes} for {schema.dtype}[{schema.count}]"
        if not is_finite(update):  # A large finite update may also decode to this.
            return _NOT_FINITE
        if self._method.privacy and reply.samples != 1:
            return f"sent the weight {reply.samples}, wanted 1 as all have with privacy"
        accumulator.add(bounded_update(self._method, update), reply.samples, *fisher)
        self._training_totals.add(trained, reply.samples)
        return ""

    def _secure_mean(self, common: np.ndarray) -> tuple[np.ndarray | None, int]:
        if not (summed := self._secure_sum(Topic.UPDATE, self.report.asked, common)):
            return None, 0
        total, weight, self.report.reported = summed
        most = 1 if self._method.privacy else self._method.max_samples
        if most and weight > most * (clients := len(self.report.reported)):
            self.report.void = f"{clients} clients have the weight {weight} in all, wanted at most {most} each"
        return bounded_update(self._method, total / weight) if weight else None, weight

    def _secure_sum(
        self, topic: Topic, clients: list[int], common: np.ndarray
    ) -> tuple[np.ndarray, int, list[int]] | None:
        from .secure.round import TooFewShares, TooNarrow, secure_sum

        settings, ask, refuse = (
            self._schema.secure(topic),
            partial(self._ask, topic),
            partial(self._note_missing, topic),
        )
        assert settings is not None
        round, count, wide = (
            self.report.round,
            self._schema.length(topic),
            self._cohort.is_wide and self._is_weighted(topic),
        )
        try:
            return secure_sum(ask, round, clients, settings, common, count, refuse, wide=wide)
        except TooNarrow as error:
            log.info("federation: %s, so round %d starts again and sums are wide from now on", error, round)
            self._cohort.is_wide = True
            return self._secure_sum(topic, clients, common)
        except TooFewShares as error:
            if topic == Topic.UPDATE:
                self.report.void = str(error)
            return None

    def _is_weighted(self, topic: Topic) -> bool:
        """Returns whether a topic's vectors are weighted by sample counts that may overflow a secure sum.

        That holds only for updates without privacy. Metrics and labels are always summed in 64 bits.
        """
        return topic == Topic.UPDATE and not self._method.privacy

    # ---- Replies

    def _note_missing(self, topic: Topic, client: int, why: str, is_refused: bool = True) -> None:
        if topic == Topic.UPDATE:
            self.report.missing[client] = f"{self._name(client)} {why}"
            self.report.refused += [client] * is_refused
        elif topic == Topic.METRICS and is_refused:
            self._schema.model.warn_once(f"{self._name(client)} is left out of all metrics, since it {why}")
        elif topic == Topic.METRICS:
            self._schema.model.warn_once("some clients do not evaluate, so metrics cover only Report.evaluated")

    def _name(self, client: int) -> str:
        return f"party {self._parties[client]!r}" if self._parties else f"client {client}"

    def _ask(self, topic: Topic, kind: Kind, clients: dict[int, np.ndarray], common: np.ndarray) -> Iterator[Reply]:
        """Sends a request, and yields the replies of the clients that answer before the deadline.

        Replies to Kind.PLAIN are yielded in the order of the clients' numbers, since a sum of floats depends on the
        order.
        """
        config = self._config if kind in (Kind.PLAIN, Kind.MASKED) else b""
        replies = self._post_and_collect(
            Request(kind, self.report.round, clients, common, topic, self._schema.form, config)
        )
        for reply in _in_order(replies, clients) if kind == Kind.PLAIN else replies:
            if reply.samples >= 0:
                reply.body = np.asarray(reply.body)
                if kind == Kind.PLAIN and topic == Topic.UPDATE:
                    reply.samples = bounded_samples(self._method, reply.samples)
                yield reply
            elif reply.samples == TOO_HEAVY and kind == Kind.MASKED and self._is_weighted(topic):
                yield reply
            elif reply.samples in (OUT_OF_RANGE, TOO_HEAVY):
                self._note_missing(topic, reply.client, "has an update beyond the range of Secure")
            elif reply.samples == DECLINED:
                self._note_missing(
                    topic, reply.client, "refuses the round, which is beyond its privacy budget", is_refused=False
                )
            elif reply.samples == REFUSED:
                self._note_missing(topic, reply.client, reply.why or _NOT_FINITE)
            else:
                self._note_missing(topic, reply.client, reply.why or "left the round", is_refused=False)

    def _post_and_collect(self, request: Request) -> Iterator[Reply]:
        """Posts a request, and yields one reply for each of its clients, in the order of arrival."""
        link, deadline = self._link, self._method.deadline
        until = None if deadline is None else time.monotonic() + deadline
        wants_updates = request.topic == Topic.UPDATE and request.kind in (Kind.PLAIN, Kind.MASKED)
        record: Record = self._record_updates if wants_updates else lambda clients: None
        waiting = link.post(request, record)
        # If all hosts are behind, this request goes to the first one that receives its previous request.
        while request.clients and not waiting and (until is None or time.monotonic() <= until):
            self.report.late += link.next(time.monotonic() + POLL_INTERVAL) is not None
            waiting = link.post(request, record)
        for client in request.clients.keys() - waiting:
            yield request.reply(client, why="is still busy with an earlier request")
        while waiting and (reply := link.next(until)):
            if request.is_answered_by(reply) and reply.client in waiting:
                waiting.remove(reply.client)
                yield reply
            else:
                self.report.late += 1
        for client in waiting:
            yield request.reply(client, why="did not answer in time")


def _in_order(replies: Iterable[Reply], clients: Iterable[int]) -> Iterator[Reply]:
    expected, early = deque(sorted(clients)), {}
    for reply in replies:
        early[reply.client] = reply
        while expected and expected[0] in early:
            yield early.pop(expected.popleft())
