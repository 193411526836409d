"""The arrays that a server and its clients send each other: which there are, and how long they may be."""

from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from .. import codec as codecs
from ..codec import Codec
from ..errors import InvalidArgument, TransportError
from ..runtime.messages.fingerprint import fingerprint
from .clients import TorchClients
from .fusion import Fisher
from .keras_clients import KerasClients
from .method import Method, Secure
from .privacy import Local
from .protocol import Form, Kind, Topic
from .shared_model import SharedModel
from .summary import PARTS, SECURE_RANGE, Summary

_SHARE_BYTES = 128  # A client's keys, shares or sealed shares, with their entry in a table, take fewer.


@dataclass(frozen=True)
class Schema:
    """The layout and sizes of the arrays that a federation's server and clients exchange.

    dtype, initial_count: the dtype of the flat parameters, and their length at construction.
    model: maps the flat parameters to the model's tensors.
    metrics: the names of the test metrics that all processes know.
    form: the layout flags of the current request.
    evaluation, training: the layouts in which clients report test and training metrics, if `form` has Form.SUMMARIES.
    """

    method: Method
    dtype: np.dtype
    initial_count: int
    model: SharedModel
    metrics: tuple[str, ...] = ()
    form: Form = Form(0)  # noqa: RUF009
    evaluation: Summary | None = None
    training: Summary = field(default_factory=Summary)

    @property
    def evaluated(self) -> Summary:
        """The layout of the vector in which a client reports its test metrics, given the flags in `form`."""
        if self.evaluation and Form.SUMMARIES in self.form:
            return self.evaluation
        return Summary(self.metrics, None, self.evaluation.not_means if self.evaluation else frozenset())

    @property
    def trained(self) -> Summary:
        """The layout of the vector in which a client reports its training metrics; empty without Form.SUMMARIES."""
        return self.training if Form.SUMMARIES in self.form else Summary()

    @property
    def summaries(self) -> str:
        """A digest of the metric vectors' layouts. Form.SUMMARIES is used only if all processes have the same digest.

        They can differ, because Keras may be unable to build a metric in a process without data.
        """
        return fingerprint([(each.names, each.length) for each in (self.evaluation or Summary(), self.training)])

    @property
    def count(self) -> int:
        """The number of elements that a round exchanges. It grows if frozen weights come to be exchanged too."""
        return self.model.layout.count if self.model.layout else self.initial_count

    @property
    def encoded(self) -> int:
        """The number of leading elements that a codec encodes.

        The running statistics at the array's end are excluded, since their large values would make weights round to
        zero.
        """
        return self.count - self.model.statistics

    @property
    def _downlink(self) -> Codec | None:
        return None if Form.UNROUNDED in self.form else self.method.downlink

    def with_form(self, form: Form) -> Schema:
        return self if form == self.form else replace(self, form=form)

    @staticmethod
    def of(clients: Any, method: Method, parameters: np.ndarray, model: SharedModel | None = None) -> Schema:
        """Returns the schema for these clients and this method.

        Raises InvalidArgument if `parameters` is not a flat float32 or float64 array, or the clients lack a member that
        the method needs.
        """
        if parameters.ndim != 1 or parameters.dtype not in (np.float32, np.float64):
            got = f"{parameters.dtype}{list(parameters.shape)}"
            raise InvalidArgument(f"Federation: parameters are {got}, wanted a flat array of float32 or float64")
        for is_used, option, name in (
            (isinstance(method.aggregate, Fisher), "Fisher()", "fisher"),
            (method.evaluate_every, "evaluate_every", "evaluate"),
            (method.evaluate_every, "evaluate_every", "metrics"),
            (method.count_labels, "count_labels", "label_counts"),
        ):
            if is_used and not hasattr(clients, name):
                raise InvalidArgument(
                    f"Federation: {type(clients).__name__} has no {name!r}, wanted it as in TorchClients for {option}"
                )
        # Under Local only the server evaluates, so a party allows no request for metrics.
        names = tuple(clients.metrics) if method.evaluate_every and not isinstance(method.privacy, Local) else ()
        metrics = tuple(name for name in names if name not in getattr(clients, "_optional_metrics", ()))
        evaluation, training = Summary(names), Summary(("loss",) if isinstance(clients, TorchClients) else ())
        if isinstance(clients, KerasClients):
            states, every = clients._metric_states(), tuple(clients.metrics or ())
            not_means = states.not_means if states else frozenset(every) - clients._plain_means()
            # States say more about a client's data than their results do, and get no noise either.
            evaluation = Summary(names, states if names and not method.privacy else None, not_means)
            training = Summary(every, states)
        if method.privacy or method.secure:  # Nothing but the update may leave a client.
            training = Summary()
        model = model or SharedModel(clients, method)
        return Schema(method, parameters.dtype, parameters.size, model, metrics, Form(0), evaluation, training)

    def facts(self) -> dict[str, str]:
        """Returns the settings on which a party and its server must agree, as strings by name."""
        method = self.method
        facts = {
            "parameters": f"{self.dtype}[{self.count}]",
            "kind of model": "torch" if self.model.layout else "array",
            **self.model.facts(),
            "codec": method.codec,
            "feedback": method.feedback and bool(method.codec),
            "downlink": method.downlink,
            "secure": method.secure,
            "max_norm": method.secure and method.max_norm,
            "max_samples": method.secure and method.max_samples,
            "privacy": method.privacy and replace(method.privacy, seed=None),
            "Fisher samples": method.aggregate.samples if isinstance(method.aggregate, Fisher) else 0,
            "metrics": self.metrics,
            "count_labels": method.count_labels,
        }
        return {name: fact if isinstance(fact, str) else fingerprint(fact) for name, fact in facts.items()}

    def length(self, topic: Topic) -> int:
        """Returns the number of elements of a client's vector, or 0 if the method has none of that topic."""
        metrics = self.evaluated.length * (PARTS if self.method.secure else 1)
        return (self.count, metrics, self.method.count_labels)[topic]

    def secure(self, topic: Topic) -> Secure | None:
        """Returns the settings of a topic's secure sum, or None if its vectors are sent unmasked.

        Label counts always use a secure sum.
        """
        secure = self.method.secure
        if topic == Topic.UPDATE or (topic == Topic.METRICS and not secure):
            return secure
        return replace(secure or Secure(), bits=64, range=SECURE_RANGE)

    def allows(self, kind: Kind, topic: Topic) -> bool:
        """Returns whether the Method uses requests of this kind and topic. A party refuses all other requests."""
        return kind == Kind.STOP or (self.length(topic) > 0 and (kind == Kind.PLAIN) != bool(self.secure(topic)))

    def for_clients(self, parameters: np.ndarray, round: int) -> np.ndarray:
        """Returns the parameters as they are sent in a round: uint8, encoded by the downlink codec if there is one."""
        if self._downlink is None:
            return parameters.view(np.uint8)
        weights = np.ascontiguousarray(parameters[: self.encoded], np.float32)
        return self.with_statistics(codecs.encode(weights, self._downlink, step=round), parameters)

    def with_statistics(self, payload: np.ndarray, array: np.ndarray) -> np.ndarray:
        """Returns the raw bytes of the running statistics at the end of `array`, followed by `payload`.

        payload: the codec's encoding of the array's other elements.
        """
        rest = np.ascontiguousarray(array[self.encoded :], self.dtype)
        return np.concatenate([rest.view(np.uint8), payload]) if rest.size else payload

    def decoded(self, body: np.ndarray) -> np.ndarray:
        """Decodes the result of with_statistics() into float32[count]. Raises TransportError if it is malformed."""
        array, nbytes = np.empty(self.count, np.float32), self._statistics_bytes
        if body.size < nbytes:
            raise TransportError(f"it has {body.size} bytes, wanted {nbytes} of statistics and a payload")
        codecs.decode(body[nbytes:], array[: self.encoded])
        with np.errstate(over="ignore"):
            array[self.encoded :] = body[:nbytes].view(self.dtype)
        return array

    @property
    def _statistics_bytes(self) -> int:
        return (self.count - self.encoded) * self.dtype.itemsize

    def parameters_in(self, common: np.ndarray) -> np.ndarray:
        """Decodes the result of for_clients() into parameters. Raises TransportError if it does not decode."""
        return self.decoded(common).astype(self.dtype, copy=False) if self._downlink else common.view(self.dtype)

    def request_bytes(self, kind: Kind, topic: Topic, clients: int) -> tuple[range, range]:
        """Returns the allowed byte sizes of a request's two arrays: the client's own, and the one that all get."""
        table, none = range(_SHARE_BYTES * (clients + 1)), range(1)
        if kind in (Kind.KEYS, Kind.SHARES, Kind.UNMASK):
            return none, none if kind == Kind.KEYS else table
        nbytes = 0 if topic == Topic.LABELS else self.count * self.dtype.itemsize
        if nbytes and kind != Kind.STOP and self._downlink:
            nbytes = self._statistics_bytes + codecs.most_bytes(self._downlink, self.encoded)
        return table if kind == Kind.MASKED else none, range(nbytes, nbytes + 1)

    def reply_bytes(self, kind: Kind, topic: Topic, round: int, clients: int) -> int:
        """Returns the maximum length of a reply's body."""
        if kind == Kind.MASKED and self.secure(topic):
            return (self.length(topic) + 2) * 8  # A sum of 32 bits may have been widened.
        if kind != Kind.PLAIN:
            return _SHARE_BYTES * (clients + 1)
        if topic != Topic.UPDATE:
            return 8 * self.length(topic)
        codec, plain = self.method.codec, self.count * self.dtype.itemsize
        fisher = plain * isinstance(self.method.aggregate, Fisher)
        update = self._statistics_bytes + codecs.most_bytes(codec.at(round), self.encoded) if codec else plain
        return 8 * self.trained.length + fisher + update
