"""Measures the link and the kernels for `pycoll advise`.

All ranks measure at once, because they may share cores and links. Each figure is the median of five batches on the
slowest rank. Ring and pairwise all-gathers grow until one exceeds --seconds. Bandwidth comes from the differences
between their sizes, and latency from the smallest. Inside a node, a message counts as two memory copies unless a
measured node has several ranks. On a single node, dense all-reduces are measured directly.
"""

import math
import statistics
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from ... import _core
from ...codec import Codec, Identity, TopK
from ...comm.internal import node_of, site_of
from ..tune import slowest, time_batch
from .cost import Bucket, Call, Group, Link, Speed, record

ROUNDS = 5
SENT = (1 << 10, 256 << 10, 1 << 20, 4 << 20, 16 << 20)  # bytes that each rank sends
SEGMENT = 64 << 10  # elements, as two_shot.cc has them
MEASURED_ELEMENTS = 4 << 20  # elements that kernels are measured with: more than the caches hold


def group_of(comm: Any, seconds: float) -> Group:
    """Measures the job's topology: its nodes, the link between them, and the copies within a node."""
    are_sites = 1 < len(set(site_of(comm))) < len(set(node_of(comm)))
    hosts = Counter(site for site, _ in set(zip(site_of(comm), node_of(comm), strict=True)))
    if are_sites and 1 in hosts.values():
        return _measure_with_single_host_sites(comm, tuple(sorted(hosts.values())), seconds)
    places = site_of(comm) if are_sites else comm.hosts
    ranks_of = Counter(places)
    if len(ranks_of) in (1, comm.size):
        memory = 0.0
        if comm.transport == "shm" and comm.size > 1:
            x = np.zeros(MEASURED_ELEMENTS, np.float32)
            memory = seconds_of(comm, lambda: comm.allreduce(x), seconds) / x.nbytes
        return Group(link_of(comm, seconds), comm.size, memory=memory)
    rails = min(ranks_of.values())
    node = comm.split(sorted(ranks_of).index(places[comm.rank]), comm.rank)
    inside = _measure_node_copies(comm, node, seconds)
    per_host = min(Counter(node_of(comm)).values()) if are_sites else 0
    return Group(_link_between(comm, node, rails, seconds), len(ranks_of), rails, inside=inside, per_host=per_host)


def _measure_with_single_host_sites(comm: Any, sites: tuple[int, ...], seconds: float) -> Group:
    """Measures the topology of a job in which some site consists of a single host.

    The result counts every host as a node. For other jobs with sites, group_of() counts only as many ranks in each site
    as the smallest site has.
    """
    rails = min(Counter(node_of(comm)).values())
    inside = _measure_node_copies(comm, comm.split(node_of(comm)[comm.rank], comm.rank), seconds) if rails > 1 else 0.0
    link = _link_between(comm, comm.split(site_of(comm)[comm.rank], comm.rank), rails, seconds)
    return Group(link, sum(sites), rails, inside=inside, sites=sites)


def _link_between(comm: Any, place: Any, rails: int, seconds: float) -> Link:
    """Returns the slowest link between nodes or sites while the first `rails` ranks of each use it at once.

    place: the communicator of this rank's node or site.
    """
    across = comm.split(place.rank if place.rank < rails else None, comm.rank)
    own = link_of(across, seconds) if across else Link(0.0, math.inf, math.inf)
    slow = [slowest(comm, x) for x in (own.latency, 1 / own.bandwidth, 1 / own.spread)]
    return Link(slow[0], 1 / slow[1], 1 / slow[2])


def _measure_node_copies(comm: Any, node: Any, seconds: float) -> float:
    """Returns the seconds per byte of the array for the copies within a node, while all nodes make them."""
    part = np.zeros(MEASURED_ELEMENTS // node.size, np.float32)
    whole = np.zeros(part.size * node.size, np.float32)
    # A reduce-scatter copies as much; its additions are in the schedules.
    return 2 * seconds_of(comm, lambda: node.allgather(part, whole, algo="ring"), seconds) / whole.nbytes


def link_of(comm: Any, seconds: float) -> Link:
    """Measures the link with ring and pairwise allgathers of growing size, until one takes longer than `seconds`."""
    if comm.size == 1:
        return Link(0.0, math.inf, math.inf)
    ring, pairwise = (Stream(_allgather_rounds(comm.size, algo), []) for algo in ("ring", "pairwise"))
    for sent in SENT:
        part = np.zeros(max(1, sent // (comm.size - 1)), np.uint8)
        whole = np.zeros(part.size * comm.size, np.uint8)
        for stream, algo in ((ring, "ring"), (pairwise, "pairwise")):
            taken = seconds_of(comm, partial(comm.allgather, part, whole, algo=algo), seconds)
            stream.points.append((part.size * (comm.size - 1), taken))
        if len(ring.points) >= 3 and pairwise.points[-1][1] > seconds:
            break
    # One neighbour is never slower than all at once: if it seems so, its measurement was disturbed.
    spread = pairwise.bandwidth()
    return Link(min(ring.latency(), pairwise.latency()), max(ring.bandwidth(), spread), spread)


def _allgather_rounds(ranks: int, algo: str) -> int:
    """Returns the number of sequential message rounds in a short allgather, each of which costs one link latency."""
    schedule = record(Call(1, "u8", algo=algo, kind="allgather"), Group(Link(0.0, math.inf, math.inf), ranks))
    return round(schedule.timing(1.0, math.inf, math.inf, 0.0, Speed(0.0).tasks(0.0))[0])


class Stream(NamedTuple):
    """The timings of an allgather of `rounds` rounds, as points of (bytes, seconds) in ascending size."""

    rounds: int
    points: list[tuple[int, float]]

    def bandwidth(self) -> float:
        """Returns the median of the bandwidths between consecutive sizes, in which the latency cancels."""
        slopes = [(t - s) / (m - b) for (b, s), (m, t) in zip(self.points, self.points[1:], strict=False) if m > b]
        return 1 / max(statistics.median(slopes), 1e-15)

    def latency(self) -> float:
        """Returns the time per round that the smallest size took beyond the transfer of its bytes."""
        bytes, seconds = self.points[0]
        return max(seconds - bytes / self.bandwidth(), 1e-9) / self.rounds


def seconds_of(comm: Any, call: Callable[[], object], seconds: float) -> float:
    """Returns the seconds per call: the median over batches on the slowest rank.

    Calls run back to back, so that a traffic shaper's burst and the socket buffers do not count.
    """
    first = slowest(comm, time_batch(comm, call, 2))
    count = max(1, min(1000, int(seconds / ROUNDS / max(first, 1e-7))))
    return slowest(comm, statistics.median(time_batch(comm, call, count) for _ in range(ROUNDS)))


def speeds_of(comm: Any, codecs: Sequence[Codec], bucket: Bucket, seconds: float) -> list[Speed]:
    """Measures the kernels of each codec on data like the bucket. PowerSGD gets the bucket's matrices."""
    alone = comm.split(comm.rank)
    count = min(MEASURED_ELEMENTS, max(bucket.count, 1))
    x = np.random.default_rng(comm.rank).standard_normal(count, np.float32)
    found = []
    for codec in codecs:
        if codec.needs_matrices:
            arrays: Any = [np.resize(x, shape) for shape in bucket.shapes]
            found.append(Speed(_measure_local_allreduce(comm, alone, codec, arrays, seconds)))
        elif codec.is_summable:
            found.append(Speed(_measure_local_allreduce(comm, alone, codec, x, seconds)))
        else:
            found.append(_measure_kernels(comm, codec, x, seconds))
    alone.close()
    return found


def add_speed(comm: Any, seconds: float) -> float:
    """Returns the seconds that it takes to add one float32 to a sum."""
    return _measure_kernels(comm, Identity(), np.ones(MEASURED_ELEMENTS, np.float32), seconds).add


def _measure_local_allreduce(comm: Any, alone: Any, codec: Codec, x: Any, seconds: float) -> float:
    """Returns the seconds per element of a compressed allreduce without its communication.

    comm: the whole job, whose ranks all measure at once.
    alone: a communicator of this rank only, on which the allreduce runs.
    """
    from ...codec.feedback import Feedback

    feedback = Feedback(x)
    out = [np.empty_like(a) for a in x] if isinstance(x, list) else np.empty_like(x)
    call = partial(alone.allreduce, x, out=out, codec=codec, feedback=feedback)
    return seconds_of(comm, call, seconds) / sum(a.size for a in (x if isinstance(x, list) else [x]))


def _measure_kernels(comm: Any, codec: Codec, x: np.ndarray, seconds: float) -> Speed:
    """Measures a codec's encoding, decoding and adding of `x`, in segments of the size that collectives use.

    Top-k is not segmented, since it selects from the whole array.
    """
    step = x.size if isinstance(codec, TopK) else SEGMENT
    parts = [slice(begin, min(begin + step, x.size)) for begin in range(0, x.size, step)]
    residual, out = np.zeros_like(x), np.zeros_like(x)
    wire = np.empty((len(parts), codec.core.most_bytes(step)), np.uint8)
    lengths = [0] * len(parts)

    def encode() -> None:
        for i, part in enumerate(parts):
            lengths[i] = codec.core.encode(x[part], wire[i], residual[part], 0, 0, part.start)

    def decode(into: Callable[[Any, Any], None]) -> None:
        for i, part in enumerate(parts):
            into(out[part], wire[i, : lengths[i]])

    encoding = seconds_of(comm, encode, seconds) / x.size
    decoding = seconds_of(comm, partial(decode, _core.decode_into), seconds) / x.size
    adding = seconds_of(comm, partial(decode, _core.decode_add), seconds) / x.size
    bytes = sum(lengths) / x.size
    selecting = 0.0
    if isinstance(codec, TopK):
        exactly = replace(codec, exact=True).core
        selecting = seconds_of(comm, lambda: exactly.encode(x, wire[0], None, 0, 0, 0), seconds) / x.size
    return Speed(encoding, decoding, adding, bytes, selecting)
