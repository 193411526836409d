"""The clients' side of a federation: answers the server's requests for each client of a rank, or for a party."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import numpy as np

from .. import codec as codecs
from ..base.arguments import check_whole
from ..errors import InvalidArgument
from ..runtime.monitor.codec_span import CodecSpan
from .aggregate import is_finite
from .bounds import bounded_samples, bounded_update
from .fusion import Fisher
from .links import HostLink
from .privacy import Local
from .protocol import DROPPED, REFUSED, Kind, Reply, Request, Topic
from .schema import Schema
from .steering import configure
from .summary import split
from .training import Training, shaped

if TYPE_CHECKING:
    from .secure.round import SecureClients


class Host:
    """Answers the server's requests for the clients in this process.

    clients: a Clients, with the optional methods that the Method needs.
    """

    def __init__(self, clients: Any, schema: Schema) -> None:
        self._clients, self._schema, self._method, self._dtype = clients, schema, schema.method, schema.dtype
        self.residuals: dict[int, np.ndarray] = {}
        self._training = Training(clients, schema)
        self._secure_clients: SecureClients  # the state of the secure sum in progress

    def serve(self, link: HostLink) -> tuple[int, np.ndarray]:
        """Answers requests until the server stops. Returns the server's next round, and the final parameters."""
        while True:
            request = link.receive()
            if request.kind == Kind.STOP:
                link.send(Reply(Kind.STOP, request.round, DROPPED))
                return request.round, request.common.view(self._dtype)
            if link.has_newer_request():
                continue
            for reply in self.answer(request):
                link.send(reply)
                if link.has_newer_request():
                    break

    def answer(self, request: Request) -> Iterator[Reply]:
        """Yields a reply for each client of the request."""
        if request.kind == Kind.KEYS:
            from .secure.round import SecureClients

            settings = self._schema.secure(request.topic)
            assert settings is not None
            self._secure_clients = SecureClients(settings, request.round)
        has_vector = request.kind in (Kind.PLAIN, Kind.MASKED)
        if has_vector and request.config:
            configure(self._clients, request.config)
        dropout = self._method.dropout if has_vector and request.topic == Topic.UPDATE else None
        for client, blob in request.clients.items():
            reply = request.reply(client, 0)
            if dropout is not None and dropout(request.round, client):
                reply.samples = DROPPED
            elif has_vector:
                self._fill_vector(reply, request, blob)
            elif request.kind == Kind.KEYS:
                reply.body = self._secure_clients.keys(client)
            elif request.kind == Kind.SHARES:
                reply.body = self._secure_clients.shares(client, request.common)
            else:
                reply.body = self._secure_clients.reveal(client, request.common)
            yield reply

    def _fill_vector(self, reply: Reply, request: Request, blob: np.ndarray) -> None:
        client, schema = reply.client, self._schema.with_form(request.form)
        if request.topic == Topic.UPDATE:
            vector = self._compute_update(client, request.round, schema.parameters_in(request.common))
            weight = 1 if self._method.privacy else self._clients.samples(client)
        elif request.topic == Topic.METRICS:
            vector, weight = self._evaluate_client(schema, schema.parameters_in(request.common), client)
        else:
            classes = self._method.count_labels
            vector, weight = shaped(client, "counted labels", self._clients.label_counts(client, classes), classes), 1
        check_whole(f"federated: client {client}", "the number of samples", weight, 0)
        if vector is None:
            reply.samples = REFUSED
        elif request.kind == Kind.MASKED:
            from .secure.round import Overflow, Unreadable

            if request.topic == Topic.UPDATE:  # The server cannot bound what is masked.
                vector, weight = bounded_update(self._method, vector), bounded_samples(self._method, weight)
            try:
                reply.body = self._secure_clients.masked(client, blob, vector, weight)
            except Overflow as error:
                reply.samples = error.status
            except Unreadable as error:
                reply.samples = 1 + error.sender
        elif request.topic == Topic.UPDATE:
            reply.samples, reply.body = (
                weight,
                self._encode_update(schema, request.round, client, vector[: schema.count]),
            )
            prefix = [self._training_metrics(schema, client, weight), vector[schema.count :]]
            if any(each.size for each in prefix):
                reply.body = np.concatenate([*(each.view(np.uint8) for each in prefix), reply.body])
        else:
            reply.samples, reply.body = weight, vector.view(np.uint8)

    def _compute_update(self, client: int, round: int, parameters: np.ndarray) -> np.ndarray | None:
        """Trains a client, and returns its update, clipped and with noise as the method says; None if not finite.

        The client's Fisher information is appended, if the method needs it.
        """
        privacy, rule = self._method.privacy, self._method.aggregate
        trained = self._training.train(client, parameters, round)
        with np.errstate(over="ignore", invalid="ignore"):
            update = trained - parameters
        if not is_finite(update):
            if not isinstance(privacy, Local):
                return None
            update = np.zeros_like(update)  # A refusal would leak what the noise must hide about the client's data.
        if privacy is not None:
            update = privacy.clipped(update)
        if isinstance(privacy, Local):
            update = privacy.noisy(update, round, client)
        if isinstance(rule, Fisher):
            with self._training.lent(trained, client) as own:
                fisher = self._schema.model.exchanged(self._clients.fisher(client, own, round, rule.samples))
            return np.concatenate([update, shaped(client, "has Fisher information", fisher, update.size, self._dtype)])
        return update

    def _training_metrics(self, schema: Schema, client: int, samples: int) -> np.ndarray:
        """Returns the metrics of the client's last training. They are NaN if a subclass has trained in its own way."""
        if not schema.trained.length:
            return np.empty(0)
        trained_client, values = getattr(self._clients, "_trained", (None, {}))
        self._clients._trained = None, {}
        return schema.trained.vector(values if trained_client == client else {}, samples)

    def _evaluate_client(self, schema: Schema, parameters: np.ndarray, client: int) -> tuple[np.ndarray, int]:
        """Evaluates a client. Returns its metrics as a vector in the schema's order, and its number of test samples."""
        with self._training.lent(parameters, client) as own:
            samples, means = self._clients.evaluate(client, own)
        if set(means).difference(getattr(self._clients, "_optional_metrics", ())) != set(schema.metrics):
            raise InvalidArgument(
                f"federated: client {client} evaluated {list(means)}, wanted its metrics {list(schema.metrics)}"
            )
        vector = schema.evaluated.vector(means, samples)
        return split(vector, samples) if schema.secure(Topic.METRICS) else vector, samples

    def evaluate_centrally(self, parameters: np.ndarray) -> dict[str, float]:
        """Evaluates the parameters on the server, with the central test set of its clients object."""
        with self._training.lent(parameters, None) as own:
            samples, means = self._clients._evaluate_centrally(own)
        return dict(means) if samples else {}

    def _encode_update(self, schema: Schema, round: int, client: int, update: np.ndarray) -> np.ndarray:
        codec = self._method.codec
        if codec is None:
            return update.view(np.uint8)
        with CodecSpan("encode", codec):
            whole = np.ascontiguousarray(update, np.float32)
            residual = self._residual(client, whole)[: schema.encoded] if self._method.feedback else None
            wire = codecs.encode(whole[: schema.encoded], codec.at(round), residual=residual, step=round, stream=client)
            if residual is not None and not is_finite(residual):  # The update exceeded the codec's range.
                del self.residuals[client]
        return schema.with_statistics(wire, update)

    def _residual(self, client: int, update: np.ndarray) -> np.ndarray:
        residual = self.residuals.get(client)
        self.residuals[client] = np.zeros_like(update) if residual is None else self._schema.model.padded(residual)
        return self.residuals[client]
