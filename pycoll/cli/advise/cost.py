"""Predicts the seconds and bytes of an allreduce from the link, the speed of the kernels, and the array's size.

The core chooses the algorithm, and records what rank 0 would send, receive and compute in it (csrc/predict).
Nothing here communicates. The schedule is timed as if all ranks ran it at once:

- Kernels run at their measured speed while messages travel. Sends queue on the node's link, and a receive completes one
  latency after its send. A rank's concurrent messages are sent in turn.
- Ranks of a tree have different roles, so all are simulated, and larger jobs are extrapolated linearly in log P. Nodes
  of more than 64 ranks get no prediction for a tree, and break-even points use circulant.
- With a compute time, buckets become ready evenly over the last two thirds of the step, and share the link on a spare
  core. Between hosts their latencies overlap.
- With a slow host, rank 0 is on that host, and has the link that was measured between the sites.
- Top-k entries are assumed to be evenly spread, and independent between ranks.

A traffic shaper's bursts and MPI's segment sizes are ignored. `bench/run.py predictions` compares the model with
measurements, and `make simgrid` with a simulator.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from typing import NamedTuple

from ... import _core
from ...codec import Codec
from ...codec.low_rank import FACTOR_CODEC, NARROW_CODEC
from ...codec.powersgd import PowerSGD
from ...runtime.environment.link_speed import LinkSpeed
from ...training.gradients.bucket_size import bucket_bytes, least_bytes
from ...training.gradients.feedback_rule import VECTOR_CODEC, rounds_vectors

MOST_RANKS = 1 << 20
MOST_RECORDED = 1 << 26  # elements; a longer array counts as several calls
MAX_CACHED_EVENTS = 4 << 20  # events in all cached schedules, 24 bytes each
# Where ranks have different roles, as in a tree, all are simulated: up to 64 ranks, but on at least 8 nodes.
MOST_REPLAYED, LEAST_REPLAYED_NODES = 64, 8
TWO_LEVELS = {name for name, kind, two_levels, _ in _core.algorithm_rows() if kind == "allreduce" and two_levels}
REPLAYED = {name for name, kind, _, uniform in _core.algorithm_rows() if kind == "allreduce" and not uniform}
UNPREDICTED = ("direct",)  # Long arrays need shared memory for it.


@dataclass(frozen=True)
class Link:
    """One rank's share of the network while all ranks use it. A message of b bytes takes latency + b / bandwidth.

    bandwidth: bytes per second to one neighbour, while receiving from another.
    spread: the bandwidth when all ranks send to all others at once. It never exceeds `bandwidth`, since streams to the
        same receiver contend.
    """

    latency: float
    bandwidth: float
    spread: float


@dataclass(frozen=True)
class Group:
    """The topology of a job: `nodes` nodes that communicate over the link, with `per_node` ranks on each.

    In a job on a single node, each rank counts as a node.

    inside: seconds per byte of the array for the copies of the reduce-scatter and allgather within a node.
    memory: seconds per byte of a dense allreduce if all ranks share memory, and so use no link; otherwise 0.
    per_host: if not 0, each "node" is a site (a group of hosts that share one link), with this many ranks per host.
    sites: the number of nodes in each site, if the first site is a single node. The prediction is then for rank 0,
        which is on that node and is the slowest rank.
    """

    link: Link
    nodes: int
    per_node: int = 1
    inside: float = 0.0
    memory: float = 0.0
    per_host: int = 0
    sites: tuple[int, ...] = ()

    @property
    def ranks(self) -> int:
        return self.nodes * self.per_node

    @property
    def place(self) -> str:
        return "site" if self.per_host else "node"

    @property
    def inside_message(self) -> float:
        """The seconds per byte of a message between two ranks of one node."""
        return self.inside / sent_inside(self.per_node) if self.per_node > 1 else 0.0


def sent_inside(ranks: int) -> float:
    """Returns the bytes that a rank sends per byte of the array, in a reduce-scatter and an allgather."""
    return 2 * (ranks - 1) / ranks


@dataclass(frozen=True)
class Speed:
    """The seconds per element of a codec's kernels while all ranks run them, and its encoded bytes per element.

    add: the time of decoding and adding to a sum.
    select: the time of an exact top-k selection from summed values.

    For codecs without a separate encoding step (shared scales, random k, PowerSGD), `encode` covers all work.
    """

    encode: float
    decode: float = 0.0
    add: float = 0.0
    bytes: float = 4.0
    select: float = 0.0

    def tasks(self, add: float) -> tuple[float, ...]:
        """Returns the seconds per byte moved in memory, then per element to encode, decode, decode-and-add and select.

        That is the order of the tasks in csrc/core/dry_run.h.

        add: seconds to add one float32, which moves 12 bytes.
        """
        return add / 12, self.encode, self.decode, self.add, self.select


@dataclass(frozen=True)
class Bucket:
    """The shapes of the float32 gradients that are reduced together."""

    shapes: tuple[tuple[int, ...], ...]
    compressed: bool = True  # False if the arrays are too small or one-dimensional
    is_given: bool = True  # False if the user did not set its size, so that a codec may split it between hosts

    @property
    def count(self) -> int:
        return sum(math.prod(shape) for shape in self.shapes)


@dataclass(frozen=True)
class Cost:
    """The predicted seconds of a collective, and the bytes that a rank sends.

    seconds: the time on the network (`wire`) plus the time in `kernels`, less their overlap.
    algorithm: the algorithm's name. A sum of two costs keeps the name of the one with more bytes.
    """

    wire: float = 0.0
    kernels: float = 0.0
    seconds: float = 0.0
    bytes: float = 0.0
    algorithm: str = ""

    def __add__(self, other: Cost) -> Cost:
        return Cost(
            self.wire + other.wire,
            self.kernels + other.kernels,
            self.seconds + other.seconds,
            self.bytes + other.bytes,
            (self.bytes >= other.bytes and self.algorithm) or other.algorithm,
        )

    def __mul__(self, times: int) -> Cost:
        return Cost(self.wire * times, self.kernels * times, self.seconds * times, self.bytes * times, self.algorithm)


class Call(NamedTuple):
    """A collective call with `elements` elements per rank. `algo` is None for the default choice."""

    elements: int
    dtype: str = "f32"
    codec: Codec | None = None
    algo: str | None = None
    kind: str = "allreduce"


def _link_speed(group: Group) -> LinkSpeed:
    """Returns the LinkSpeed from which a real job on the group's link would choose its algorithms.

    The result's bandwidth is that of a whole node, whereas `group.link` is one rank's share.
    """
    return LinkSpeed.rounded(group.link.bandwidth * group.per_node, 2 * group.link.latency)


def record(call: Call, group: Group, rank: int = 0) -> _core.Schedule:
    """Returns what `rank` would send, receive and compute in the collective call, without running the call.

    Raises InvalidArgument for arguments that the real collective would reject.
    """
    core, round_trip = call.codec.core if call.codec else None, 2 * group.link.latency
    job = group.nodes, group.per_node, round_trip, rank, group.per_host, _link_speed(group), group.sites
    return _core.Schedule(call.kind, call.elements, call.dtype, call.algo, core, *job)


_schedule_cache: dict[tuple[Call, int, int, int, tuple[int, ...], float, LinkSpeed], _core.Schedule] = {}


def schedule_of(call: Call, group: Group) -> _core.Schedule:
    """Returns rank 0's schedule for the call: what it would send, receive and compute.

    Schedules are cached, since the search for a break-even bandwidth times the same schedules repeatedly.
    """
    key = call, group.nodes, group.per_node, group.per_host, group.sites, group.link.latency, _link_speed(group)
    if key not in _schedule_cache:
        if sum(map(len, _schedule_cache.values())) > MAX_CACHED_EVENTS:
            _schedule_cache.clear()
        _schedule_cache[key] = record(call, group)
    return _schedule_cache[key]


def algorithms(group: Group) -> list[str]:
    """Returns the dense allreduce algorithms that can be predicted for the group."""
    left_out = {*UNPREDICTED, *(TWO_LEVELS if group.per_node == 1 else ())}
    if group.per_node > MOST_REPLAYED:
        left_out |= REPLAYED
    return [] if group.memory or group.ranks == 1 else [a for a in _core.algorithms("allreduce") if a not in left_out]


def is_replayed(count: int, group: Group) -> bool:
    """Returns whether the default allreduce of `count` float32 is predicted by simulating all ranks."""
    if group.memory or group.ranks == 1 or count == 0:
        return False
    return schedule_of(Call(math.ceil(count / math.ceil(count / MOST_RECORDED))), group).algo in REPLAYED


def dense(count: int, group: Group, add: float, itemsize: int = 4, algo: str | None = None) -> Cost:
    """Returns the cost of an uncompressed allreduce of float32, or of bf16 if `itemsize` is 2.

    add: seconds to add one element.
    """
    if group.ranks == 1 or count == 0:
        return Cost()
    if group.memory:
        seconds = group.link.latency + group.memory * count * itemsize
        return Cost(wire=seconds, seconds=seconds, algorithm="direct")
    # Rank 0 skips the empty chunks of a shorter array, though it waits as long as the others pass theirs on.
    count = max(count, group.ranks) if algo else count
    return _predict(Call(count, "f32" if itemsize == 4 else "bf16", algo=algo), group, Speed(0.0), add)


def compressed(codec: Codec, bucket: Bucket, group: Group, speed: Speed, add: float) -> Cost:
    """Returns the cost of an allreduce of the bucket with a codec. `add` is the seconds to add one float32."""
    if not bucket.compressed:
        if rounds_vectors(codec) and bucket.count:
            return _predict(Call(bucket.count, codec=VECTOR_CODEC), group, Speed(0.0), add)
        return dense(bucket.count, group, add)
    if not isinstance(codec, PowerSGD):  # The sizes of its factors follow from its rank.
        return _predict(Call(bucket.count, codec=codec), group, speed, add)
    factored = [(rank, shape[0], math.prod(shape[1:])) for shape in bucket.shapes if (rank := codec._rank_for(shape))]
    unfactored = bucket.count - sum(rows * columns for _, rows, columns in factored)
    products = Cost(kernels=speed.encode * bucket.count, seconds=speed.encode * bucket.count)
    if codec.bits is None:
        p, q = sum(rank * rows for rank, rows, _ in factored), sum(rank * columns for rank, _, columns in factored)
        return dense(p + unfactored, group, add) + dense(q, group, add) + products
    short = sum((rank + 1) * min(sides) for rank, *sides in factored)  # One more row has the weights.
    calls = [Call(count, codec=FACTOR_CODEC) for count in (short, sum(rank * max(sides) for rank, *sides in factored))]
    calls.append(Call(unfactored, codec=NARROW_CODEC))
    return sum((_predict(call, group, Speed(0.0), add) for call in calls if call.elements), products)


def total(buckets: Iterable[Bucket], cost: Callable[[Bucket], Cost]) -> Cost:
    """Returns the total cost of buckets that are sent one after the other."""
    return sum((cost(bucket) * times for bucket, times in Counter(buckets).items()), Cost())


def _predict(call: Call, group: Group, speed: Speed, add: float) -> Cost:
    calls = math.ceil(call.elements / MOST_RECORDED)
    call = call._replace(elements=math.ceil(call.elements / calls))
    # The replay names the algorithm, because the smaller jobs that it simulates may have another default.
    if (algo := call.algo or schedule_of(call, group).algo) in REPLAYED:
        return replayed(call._replace(algo=algo), group, speed, add) * calls
    schedule = schedule_of(call, group)
    return replace(_cost_from_timing(schedule.timing, group, speed, add), algorithm=schedule.algo) * calls


def _cost_from_timing(
    timing: Callable[..., tuple[float, float, float]], group: Group, speed: Speed, add: float
) -> Cost:
    link = group.link.latency, group.link.bandwidth, group.link.spread
    seconds, kernels, bytes = timing(*link, group.inside_message, speed.tasks(add))
    wire, _, _ = timing(*link, 0.0, Speed(0.0).tasks(0.0))
    return Cost(wire, kernels, seconds, bytes)


@lru_cache(maxsize=256)
def replayed(call: Call, group: Group, speed: Speed, add: float) -> Cost:
    """Returns the cost from a simulation of all ranks' schedules.

    A larger job is extrapolated: each doubling adds the time that the last simulated doubling added.
    """
    nodes = max(MOST_REPLAYED // group.per_node // 2 * 2, LEAST_REPLAYED_NODES)
    if group.nodes <= nodes:
        schedules = [record(call, group, rank) for rank in range(group.ranks)]
        return replace(
            _cost_from_timing(partial(_core.Schedule.replay, schedules), group, speed, add), algorithm=schedules[0].algo
        )
    half, whole = (replayed(call, replace(group, nodes=each, sites=()), speed, add) for each in (nodes // 2, nodes))
    added = max(whole.seconds - half.seconds, 0.0) * math.log2(group.nodes / nodes)
    return whole + Cost(wire=added, seconds=added)


def crossing(function: Callable[[float], float], low: float, high: float) -> float:
    """Returns the zero of a decreasing function between positive `low` and `high`, or else the nearer bound."""
    if function(low) <= 0:
        return low
    if function(high) >= 0:
        return high
    while high > 1.002 * low:
        middle = math.sqrt(low * high)
        low, high = (middle, high) if function(middle) > 0 else (low, middle)
    return math.sqrt(low * high)


def exposed(seconds: list[float], compute: float, latency: float = 0.0) -> float:
    """Returns the seconds of communication per step that `compute` does not hide.

    Buckets become ready evenly over the last two thirds of `compute` (the backward pass), and share the link.

    seconds: each bucket's communication time.
    latency: the part of each bucket's time that overlaps with earlier buckets.
    """
    end = 0.0
    for i, taken in enumerate(seconds):
        ready = compute / 3 + compute * 2 / 3 * (i + 1) / len(seconds)
        end = max(end + max(taken - latency, 0), ready + taken)
    return max(0.0, end - compute)


def in_small_buckets(buckets: Sequence[Bucket], seconds: list[float], group: Group, latency: float) -> list[float]:
    """Returns the seconds per bucket after splitting `buckets` into the smaller ones that are used with a codec.

    seconds: the time of each original bucket.
    latency: the part of that time which each smaller bucket pays in full.
    """
    size = bucket_bytes(4 * sum(bucket.count for bucket in buckets), least_bytes(_link_speed(group)))
    small = []
    for bucket, taken in zip(buckets, seconds, strict=True):
        most = 1 if bucket.is_given or not bucket.compressed else len(bucket.shapes)
        parts = min(math.ceil(4 * bucket.count / size), most)
        small += [min(latency, taken) + max(taken - latency, 0) / parts] * parts
    return small
