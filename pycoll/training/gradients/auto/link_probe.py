"""Times collectives of synthetic gradients, to measure what codec="auto" cannot learn from real buckets.

Real buckets show neither how long the unused codecs would take, nor whether a wait was for the link or for a peer.
"""

import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, NamedTuple, cast

import numpy as np

from ....codec import Codec, most_bytes
from ....codec.feedback import Feedback
from ....comm import Communicator
from ....comm.channel import Channel
from ....comm.internal import await_devices
from .candidates import NONE, WORTHWHILE
from .device_costs import kernel_seconds

_FIRST_TRIAL_ELEMENTS, _MAX_ELEMENTS = 1 << 16, 1 << 21
# A shorter collective would measure the burst that a rate limiter lets through, or the latency.
_MIN_SECONDS, _MIN_LATENCIES = 0.02, 4
_REPEATS, _REPEAT_SECONDS = range(2, 7), 0.1  # A codec is timed for about so long.
_LONG_TRIAL_SECONDS = 0.2  # Where dense elements took longer, the codecs get fewer bytes, and the dense time stands.
_NOISE_FACTOR = 1.25  # The gains that two probes find can differ by this factor.
_CHANGE_FACTOR = 1.5  # Rates that differ by this factor are of different links.
_LOSSLESS_GAIN = 1.5  # Lossless compression makes a dense byte at most so many times as fast as an encoded one.
_NETWORK_SECONDS_PER_BYTE = 1e-9  # The network stack takes a processor for about so long for each byte.


class Workload(NamedTuple):
    """Describes the gradients that an optimizer or hook sends in a step, and how it sends them.

    sizes: the number of compressed elements in each bucket.
    like: an array with the gradients' dtype and device.
    senders: the number of ranks or hosts that send weight changes under error reset.
    is_compiled: the step is one compiled call, as in Keras.
    blocks: the backward pass waits for each collective.
    scatters: the collectives are reduce-scatters.
    across: a communicator between groups that share the link, as the shards of HSDP do, and that therefore choose a
        codec together.
    is_networked: one of those groups communicates over a network.
    has_muon, has_sgd: this rank has seen a Muon optimizer, or an SGD optimizer, step with these gradients.
    matrices: the compressed parameters, if their gradients could be sent as low-rank factors.
    """

    sizes: Sequence[int]
    like: Any
    senders: int = 0
    allows_error_reset: bool = False
    is_compiled: bool = False
    blocks: bool = False
    scatters: bool = False
    across: Communicator | None = None
    is_networked: bool = False
    has_muon: bool = False
    has_sgd: bool = False
    matrices: Sequence[Any] = ()

    @property
    def is_cuda(self) -> bool:
        return bool(getattr(self.like, "is_cuda", False))

    @property
    def overlaps(self) -> bool:
        """Whether a bucket's collective begins while earlier ones wait for the network."""
        return not (self.blocks or self.is_cuda or self.is_compiled)


class LinkEstimate(NamedTuple):
    """A probe's result: the time that each codec takes on this link.

    seconds: by codec, a collective's seconds per element.
    processor: by codec, the part of `seconds` that is computation, on a rank's CPU or on a GPU and its host together.
    latency: the seconds of an empty collective.
    cost: the seconds that the probe took.
    itemsize: the bytes of an uncompressed element.
    """

    seconds: Mapping[str, float]
    processor: Mapping[str, float]
    latency: float = 0.0
    cost: float = 0.0
    itemsize: int = 4

    @property
    def is_slow(self) -> bool:
        return self._some_codec_gains(1)

    @property
    def is_marginal(self) -> bool:
        """Whether the link is so near the threshold of `is_slow` that noise may have decided the answer."""
        return self._some_codec_gains(1 / _NOISE_FACTOR) and not self._some_codec_gains(_NOISE_FACTOR)

    def _some_codec_gains(self, factor: float) -> bool:
        return self.seconds[NONE] > factor * WORTHWHILE[self.itemsize] * min(self.seconds.values())

    def has_rate(self, dense: float) -> bool:
        """Returns whether `dense`, a time in seconds per uncompressed element, matches this estimate within noise."""
        return self.seconds[NONE] / _CHANGE_FACTOR <= dense <= self.seconds[NONE] * _CHANGE_FACTOR

    def best(self, later: LinkEstimate) -> LinkEstimate:
        """Returns the lower times of this and a later probe of the same link, since noise only adds time."""
        pairs = (self.seconds, later.seconds), (self.processor, later.processor)
        seconds, processor = ({codec: min(old[codec], new[codec]) for codec in old} for old, new in pairs)
        return LinkEstimate(seconds, processor, min(self.latency, later.latency), later.cost, self.itemsize)


def reduced(comm: Channel, across: Communicator | None, numbers: Any, op: Literal["avg", "max"]) -> Any:
    """Reduces `numbers` over all ranks that choose a codec together: by `op` over `comm`, then by max over `across`.

    Collective. `across` connects groups that share a link, and a step waits for the slowest of those groups.
    """
    result = comm.allreduce(np.array(numbers, np.float64), op)
    return result if across is None else across.allreduce(result, "max")


def latency_of(comm: Channel, across: Communicator | None = None) -> float:
    """Returns the seconds of an empty all-reduce, the same on all ranks. Collective."""
    times = [_time_call(lambda: comm.allreduce(np.zeros(1), "max")) for _ in range(4)]
    return float(reduced(comm, across, times, "avg").min())


def probe(
    comm: Channel, work: Workload, codecs: Mapping[str, Codec | None], known: LinkEstimate | None, rate: float
) -> LinkEstimate:
    """Times each codec on the link, and returns the same estimate on all ranks. Collective.

    Times are averaged over the ranks: a late rank measures too little, since its data is already waiting, and an early
    rank correspondingly too much.

    known: an earlier estimate. If the uncompressed time still matches it, it is returned without timing the codecs.
    rate: the link's expected bytes per second, or 0. It is used to skip trials that would be too short to measure.
    """
    begin, most, latency = time.perf_counter(), min(max(work.sizes), _MAX_ELEMENTS), latency_of(comm, work.across)
    enough = max(_MIN_SECONDS, _MIN_LATENCIES * latency)
    count = min(most, max(_FIRST_TRIAL_ELEMENTS, int(rate * enough / work.like.itemsize / 2)))
    while True:
        trial = _Trial(comm, work, None, count)
        first, second = reduced(comm, work.across, [trial.run(), trial.run()], "avg")[:, 0].tolist()
        # The first has used up a limiter's burst.
        dense = second if first > _LONG_TRIAL_SECONDS else min(first, second)
        if dense >= enough or count == most:
            break
        count = min(most, int(count * min(16.0, 1.3 * enough / max(dense - latency, 1e-6))))
    if known and known.has_rate((dense - latency) / count):
        return known
    widths = np.array(
        [most_bytes(codec, _MAX_ELEMENTS) / _MAX_ELEMENTS if codec else work.like.itemsize for codec in codecs.values()]
    )
    share = min(max(_LONG_TRIAL_SECONDS, 2 * enough) / dense, 1)
    counts = np.clip(share * count * work.like.itemsize // widths, 1, most)
    trials = [_Trial(comm, work, codec, int(each)) for codec, each in zip(codecs.values(), counts, strict=True)]
    repeats = min(max(int(_REPEAT_SECONDS / dense), _REPEATS[0]), _REPEATS[-1])
    runs = [[trial.run() for trial in trials] for _ in range(repeats)]
    kernels = [
        kernel_seconds(codec, work.like, max(work.sizes)) if codec and work.is_cuda else 0 for codec in codecs.values()
    ]
    shared = reduced(comm, work.across, np.append(runs, [*kernels, time.perf_counter() - begin]), "avg")
    whole, coding = shared[: -len(kernels) - 1].reshape(repeats, -1, 2).min(0).T
    seconds = np.maximum(whole - latency, 0) / counts
    if share < 1 and whole[0] > enough:  # Otherwise the long trial has met a stall.
        seconds[0] = (dense - latency) / count
    seconds = without_noise(seconds, widths, list(map(type, codecs.values())))
    if work.is_cuda:  # Its host takes as long for a bucket of any size.
        processor = shared[-len(kernels) - 1 : -1] + coding * len(work.sizes) / sum(work.sizes)
    else:
        processor = coding / counts + widths * _NETWORK_SECONDS_PER_BYTE
    by_codec = [dict(zip(codecs, each.tolist(), strict=True)) for each in (seconds, np.minimum(processor, seconds))]
    return LinkEstimate(by_codec[0], by_codec[1], latency, float(shared[-1]), 2 if work.like.itemsize == 2 else 4)


def without_noise(seconds: np.ndarray, widths: np.ndarray, kinds: Sequence[type]) -> np.ndarray:
    """Returns the codecs' measured times per element, corrected by their exactly known bytes per element.

    A short payload may have passed a rate limiter as a burst, and so seem too fast. Codecs of one class differ only in
    their transfer time, and by less than the noise of a probe.

    seconds: each codec's measured time per element. Index 0 is uncompressed, in all three arguments.
    widths: each codec's bytes per element.
    kinds: each codec's class.
    """
    wire = seconds[0] * widths / widths[0]
    further = wire[:, None] - wire
    by_others = np.maximum(seconds, wire) + np.maximum(further, _LOSSLESS_GAIN * further)
    return np.asarray(np.where([[other is kind for other in kinds] for kind in kinds], by_others, np.inf).min(1))


class _Trial:
    """A collective of synthetic gradients, which is timed repeatedly."""

    def __init__(self, comm: Channel, work: Workload, codec: Codec | None, count: int) -> None:
        count += -count % comm.size if work.scatters else 0
        # Gaussian numbers gain as much from lossless compression as gradients do. Repeating them is no further gain.
        x = np.resize(
            np.random.default_rng(comm.rank).standard_normal(min(count, _FIRST_TRIAL_ELEMENTS), np.float32), count
        )
        self._comm, self._x = comm, x if isinstance(work.like, np.ndarray) else work.like.new_tensor(x)
        self._cross_group_comm = work.across
        self._shard = work.like.new_empty(count // comm.size) if work.scatters else None
        self._feedback = Feedback(self._x if codec and not work.scatters else None)
        self._options: dict[str, Any] = {"codec": codec, "feedback": self._feedback} if codec else {}

    def run(self) -> tuple[float, float]:
        """Runs the collective, and returns its total seconds and the seconds spent on encoding and decoding."""
        if self._cross_group_comm:  # Groups that share the link must use it at the same time, as they do in a step.
            self._cross_group_comm.barrier()
        whole, report = _time_call(self._run_collective), self._feedback.report
        return whole, report["encode_seconds"] + report["decode_seconds"]

    def _run_collective(self) -> None:
        if self._shard is None:
            self._comm.allreduce(self._x, "avg", **self._options)
        else:
            cast("Communicator", self._comm).reduce_scatter(self._x, self._shard, "avg", **self._options)
        await_devices(self._comm)


def _time_call(call: Callable[[], object]) -> float:
    begin = time.perf_counter()
    call()
    return time.perf_counter() - begin
