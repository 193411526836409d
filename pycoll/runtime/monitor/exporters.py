"""Exports metrics to Prometheus, OpenTelemetry and TensorBoard. Names and labels follow NCCL's Inspector."""

import importlib
import socket
from collections import defaultdict
from collections.abc import Iterator
from functools import partial
from typing import Any

from ...base.arguments import check_whole
from ...errors import InvalidArgument
from ..control.server import Listener, reply
from ..control.sockets import bind
from ..security.key import Key
from .journal import Journal, journal
from .metrics import metrics_of

#: The metrics' names without the prefix "pycoll_", and their descriptions. Those that end with "_total" only grow.
METRICS = {
    "bus_bandwidth_gbs": "Mean bus bandwidth, GB/s",
    "collective_exec_time_microseconds": "Mean time of an operation",
    "collective_calls_total": "Operations",
    "collective_bytes_total": "Bytes of the operations' arrays",
    "collective_wire_bytes_total": "Bytes sent",
    "saved_bytes_total": "Bytes that lossless compression saved",
    "collective_seconds_total": "Time in operations",
    "phase_seconds_total": "Time in operations and codecs, by phase",
    "codec_seconds_total": "CPU time of codecs, overlapped or not",
    "waited_seconds_total": "Time spent waiting for a peer to arrive",
    "silent_ranks": "Peers that are currently missing heartbeats",
    "silent_seconds": "Time for which a peer has been missing heartbeats",
    "silences_total": "Times that a peer has started to miss heartbeats",
    "exposed_seconds_total": "Time that the program waited for operations",
    "steps_total": "Training steps",
    "step_seconds": "Time of the last step",
    "training_seconds": "Time since the first step",
    "communication_share": "Fraction of training time with an operation in progress",
    "parallel_efficiency": "Fraction of training time not spent waiting for an operation",
    "queue_length": "Asynchronous calls that have not started",
    "dropped_events": "Events overwritten in the ring buffers",
    "generation": "Membership changes",
    "accuracy": "Value recorded by the program",
    "loss": "Value recorded by the program",
    "residual_norm": "L2 norm of the error-feedback residual",
    "staleness": "Mean number of pushes that a worker was ahead of the slowest",
    "server_queue_length": "Requests that wait at this parameter server",
    "spilled_bytes": "Written to disk by the last MapReduce job because memory was full",
    "value": "Other values that the program has recorded",
}
_VALUES_WITH_OWN_METRIC = ("accuracy", "loss", "residual_norm", "staleness", "server_queue_length", "spilled_bytes")
_EXTRA_LABEL_BY_METRIC = {"phase_seconds_total": "phase", "waited_seconds_total": "peer", "silent_seconds": "peer"}
_COLLECTIVE_LABELS = ("comm", "collective", "size", "algo", "codec", "transport")


def samples_of(rank_journal: Journal) -> dict[str, list[tuple[dict[str, str], float]]]:
    """Returns the samples (labels and value) of each metric in METRICS. A process that is still joining has none."""
    if rank_journal.is_joining:
        return {}
    metrics, found = metrics_of(rank_journal), defaultdict(list)
    origin = {"rank": rank_journal.rank, "host": socket.gethostname()}

    def add(metric: str, value: float, **labels: object) -> None:
        found[metric].append(({label: str(text) for label, text in (origin | labels).items()}, value))

    for metric in METRICS:
        key = metric.removesuffix("_total")
        if isinstance(metrics.get(key), (int, float)):
            add(metric, metrics[key])
        for series in metrics["collectives"]:
            if (value := series.get(key.removeprefix("collective_"))) is not None:
                add(metric, value, **{label: series[label] for label in _COLLECTIVE_LABELS})
    for metric, label in _EXTRA_LABEL_BY_METRIC.items():
        for label_value, seconds in metrics[metric.removesuffix("_total")].items():
            add(metric, seconds, **{label: label_value})
    for name, value in metrics["values"].items():
        if name in _VALUES_WITH_OWN_METRIC:
            add(name, value)
        else:
            add("value", value, name=name)
    return found


def _import_optional(module: str, package: str) -> Any:
    try:
        return importlib.import_module(module)
    except ImportError:
        raise ImportError(f"these metrics need {package}: pip install {package}") from None


class Prometheus:
    """A prometheus_client collector of this rank's metrics. PYCOLL_METRICS=:9500 creates one and serves it over HTTP.

    registry: the registry to register with, by default prometheus_client's global one.

    Raises ImportError if prometheus-client is not installed.
    """

    def __init__(self, registry: Any = None) -> None:
        self._client, self._journal = _import_optional("prometheus_client", "prometheus-client"), journal()
        (self._client.REGISTRY if registry is None else registry).register(self)

    def collect(self) -> Iterator[Any]:
        """The current metric families."""
        for name, samples in samples_of(self._journal).items():
            kind = "counter" if name.endswith("_total") else "gauge"
            family = self._client.Metric(f"pycoll_{name.removesuffix('_total')}", METRICS[name], kind)
            for labels, value in samples:
                family.add_sample(f"pycoll_{name}", labels, value)
            yield family


def serve_prometheus(host: str, port: int, key: Key | None = None) -> Any:
    """Starts an HTTP server for the metrics on a background thread, and returns the server.

    key: the key of a secure job, to serve HTTPS with certificates.

    Raises OSError if the address cannot be bound.
    """
    client = _import_optional("prometheus_client", "prometheus-client")
    registry = client.CollectorRegistry()
    Prometheus(registry)
    if key:
        bound = bind(host and str(socket.getaddrinfo(host, port)[0][4][0]), port)
        return Listener(bound, "metrics", key, lambda caller, *_: reply(caller, client.generate_latest(registry)))
    return client.start_http_server(port, host or "0.0.0.0", registry)[0]


class OpenTelemetry:
    """Exports this rank's metrics as OpenTelemetry observable instruments, under the same names as for Prometheus.

    One is created automatically on the global provider if the program imports opentelemetry.sdk.metrics before it
    creates its first communicator.

    meter_provider: by default the global provider.

    Raises ImportError if opentelemetry-api is not installed.
    """

    def __init__(self, meter_provider: Any = None) -> None:
        self._api, self._journal = _import_optional("opentelemetry.metrics", "opentelemetry-api"), journal()
        self._unread_samples: dict[str, Any] = {}
        meter = self._api.get_meter("pycoll", meter_provider=meter_provider)
        for name, text in METRICS.items():
            make = meter.create_observable_counter if name.endswith("_total") else meter.create_observable_gauge
            make(f"pycoll_{name}", [partial(self._observe, name)], description=text)

    def _observe(self, name: str, _options: Any) -> list[Any]:
        if name not in self._unread_samples:  # a new collection has begun
            samples = samples_of(self._journal)
            self._unread_samples = {each: samples.get(each, []) for each in METRICS}
        return [self._api.Observation(value, labels) for labels, value in self._unread_samples.pop(name)]


class TensorBoard:
    """Writes this rank's metrics as scalars "pycoll/...", after every `every` steps and at write().

    writer: a SummaryWriter, or any object with the same add_scalar(). The caller must close it.

    Raises InvalidArgument if `writer` has no add_scalar(), or `every` is not a positive integer.
    """

    def __init__(self, writer: Any, every: int = 10) -> None:
        if not callable(getattr(writer, "add_scalar", None)):
            raise InvalidArgument(f"TensorBoard: got {writer!r}, wanted a SummaryWriter")
        self._writer, self._step_interval, self._journal = (
            writer,
            check_whole("TensorBoard", "every", every, 1),
            journal(),
        )
        self._journal.after_step.append(self._after_step)

    def _after_step(self) -> None:
        if self._journal.steps % self._step_interval == 0:
            self.write()

    def write(self, step: int | None = None) -> None:
        """Writes the metrics now. step: the step to log them at, by default the number of steps so far."""
        metrics = metrics_of(self._journal)
        scalars = {name: value for name, value in metrics.items() if isinstance(value, (int, float)) and name != "rank"}
        scalars |= {f"phase_seconds/{phase}": seconds for phase, seconds in metrics["phase_seconds"].items()}
        for name, value in (scalars | metrics["values"]).items():
            self._writer.add_scalar(f"pycoll/{name}", value, metrics["steps"] if step is None else step)

    def close(self) -> None:
        """Stops writing after steps. Idempotent."""
        self._journal.after_step = [call for call in self._journal.after_step if call != self._after_step]
