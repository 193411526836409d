"""The compressed all-reduce of one slice of a bucket, by a process group's own collectives."""

from collections.abc import Hashable, Sequence
from functools import cached_property
from itertools import accumulate
from typing import Any, NamedTuple

import torch

from ... import _core
from .buffers import Buffers
from .chunks import Chunks
from .transfers import Neighbours, Steps, all_gather, all_to_all, exchange

_NO_RANK = (1 << 32) - 1  # The stream of random numbers for sums, which belong to no rank.


class Encoding(NamedTuple):
    """The arguments with which a slice of a bucket is encoded.

    payloads: the C++ object that encodes, sums and decodes on the bucket's device.
    core: the codec's C++ object.
    begin: the index of the slice's first element in the bucket.
    rule: the error-feedback settings: the residual's bound (0 for none), and the share of it that is fed back.
    """

    payloads: _core.Payloads
    core: Any
    step: int
    begin: int
    rule: tuple[float, float]


class TwoShots:
    """A compressed all-reduce in two shots, a reduce-scatter and an all-gather.

    Each rank owns a chunk, adds up the encoded parts that it receives for that chunk, and sends the encoded sum to all.
    The ranks of a host add their gradients first, so each byte crosses a network link once in each shot. Only the two
    shots wait for other hosts.
    """

    def __init__(self, group: Any, hosts: Sequence[Hashable], count: int) -> None:
        self._group, self._rank, self._ranks = group, group.rank(), group.size()
        self._is_hierarchical = len(set(hosts)) < self._ranks
        chunks = self._chunks = Chunks(hosts, count)
        self._owners_by_agent = chunks.of_agents(chunks.neighbours[self._rank])
        self._elements_by_agent = {
            rank: sum(map(chunks.counts.__getitem__, owners)) for rank, owners in self._owners_by_agent.items()
        }
        self._own_chunk_agents = sorted(chunks.agent(self._rank, host) for host in chunks.hosts)
        #: The elements that this rank encodes.
        self.span = chunks.span(self._owners_by_agent[self._rank])

    @cached_property
    def _neighbours(self) -> Neighbours:
        return Neighbours(self._group, self._chunks.neighbours[self._rank])

    def average(
        self, encoding: Encoding, x: torch.Tensor, residual: torch.Tensor | None, buffers: Buffers, scratch: Buffers
    ) -> Steps:
        """A generator that averages `x` in place, and yields during each transfer between hosts. Collective.

        residual: the error-feedback residual of the elements `self.span`.
        buffers: this slice's own send and receive buffers.
        scratch: buffers that are not kept across a yield, so all slices may share them.
        """
        payloads, core, step, index, rule = encoding
        rank, chunks, span = self._rank, self._chunks, self.span
        lengths = {count: payloads.bytes(core, count) for count in set(chunks.counts.values())}
        sizes = {owner: lengths[count] for owner, count in chunks.counts.items()}
        # A host's sum is divided at once, or float16 payloads would overflow where DDP does not. Only a residual with a
        # bound, which every lossy codec has, can then stay in units of a rank's gradient.
        early, late = (self._ranks, 1) if self._is_hierarchical and rule[0] else (1, self._ranks)
        terms = x
        if self._is_hierarchical:
            terms = _float32_like(x[span])
            self.sum_in_host(payloads, terms, x, early, scratch)

        sent = {owner: sizes[owner] for owner in self._owners_by_agent[rank] if owner != rank}
        outgoing, parts = (
            buffers.take("sent", sum(sent.values())),
            self._chunk_ranges_and_offsets(_offsets(sent), span.start),
        )
        payloads.encode(core, terms, residual, parts, outgoing, step, rank, index + span.start, early, rule)
        received = {agent: sizes[rank] for agent in self._own_chunk_agents if agent != rank}
        incoming = buffers.take("received", sum(received.values()))
        yield from (exchange if self._is_hierarchical else all_to_all)(incoming, received, outgoing, sent, self._group)

        begin, count, offsets = chunks.begins[rank], chunks.counts[rank], _offsets(received)
        chunk = slice(begin - span.start, begin - span.start + count)
        own, kept = terms[chunk], None if residual is None else residual[chunk]
        # Under a bound, the encoder judges the residual against the sum.
        mean, added = _float32_like(own), None if rule[0] else kept
        payloads.sum(core, mean, own, added, [offsets.get(agent) for agent in self._own_chunk_agents], incoming, late)
        del outgoing, incoming, terms, own

        # An all-gather needs the payloads equally long. Otherwise they lie in the order in which this rank gets them.
        agents = sorted(self._owners_by_agent, key=rank.__ne__)
        room = {
            owner: sizes[owner] for agent in agents for owner in sorted(self._owners_by_agent[agent], key=agent.__ne__)
        }
        room = room if self._is_hierarchical else dict.fromkeys(range(self._ranks), max(sizes.values()))
        wires = buffers.take("received", sum(room.values()))
        result = wires[: room[rank]] if self._is_hierarchical else buffers.take("sent", room[rank])
        payloads.encode(core, mean, kept, [(0, count, 0)], result, step, _NO_RANK, index + begin, self._ranks, rule)
        del mean
        if self._is_hierarchical:
            held = len(result) + sum(sent.values())
            copies = _copy_per_peer(result, len(received), buffers, "sent")
            yield from exchange(wires[len(result) : held], sent, copies, received, self._group)
            neighbour_bytes = {agent: sum(map(sizes.__getitem__, self._owners_by_agent[agent])) for agent in agents[1:]}
            copies = _copy_per_peer(wires[:held], len(neighbour_bytes), scratch, "scratch")
            self._neighbours.exchange(wires[held:], neighbour_bytes, copies, dict.fromkeys(neighbour_bytes, held))
        else:
            yield from all_gather(wires, result, self._group)
        payloads.decode(core, x, self._chunk_ranges_and_offsets(_offsets(room), 0), wires)

    def _chunk_ranges_and_offsets(self, offsets: dict[int, int], first: int) -> list[tuple[int, int, int]]:
        return [(self._chunks.begins[o] - first, self._chunks.counts[o], at) for o, at in offsets.items()]

    def sum_in_host(
        self, payloads: _core.Payloads, out: torch.Tensor, x: torch.Tensor, divisor: int, scratch: Buffers
    ) -> None:
        """Sums x[self.span] over this host's ranks, and writes the sum divided by `divisor` to `out`. Collective."""
        count, neighbours = len(out), len(self._elements_by_agent)
        terms = scratch.take("scratch", count * neighbours, x.dtype)
        self._neighbours.exchange(terms, dict.fromkeys(self._elements_by_agent, count), x, self._elements_by_agent)
        payloads.sum_arrays(out, terms.split([count] * neighbours), divisor)


def _copy_per_peer(payload: torch.Tensor, peers: int, buffers: Buffers, purpose: str) -> torch.Tensor:
    """Returns a copy of the payload for each peer, since an all-to-all cannot send the same memory to several."""
    if peers == 1:
        return payload
    copies = buffers.take(purpose, peers * len(payload))
    copies.view(peers, len(payload)).copy_(payload)
    return copies


def _float32_like(x: torch.Tensor) -> torch.Tensor:
    """Returns a float32 tensor for sums that replace `x`: `x` itself if it is float32, or else new memory."""
    return x if x.dtype == torch.float32 else torch.empty_like(x, dtype=torch.float32)


def _offsets(sizes: dict[int, int]) -> dict[int, int]:
    return dict(zip(sizes, accumulate(sizes.values(), initial=0), strict=False))
