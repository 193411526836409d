"""Gossip averaging of an array with neighbouring ranks: plain, by push-sum, or by sending compressed differences."""

import math
from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Any

import numpy as np

from ..base.device_arrays import versioned
from ..codec import Codec, decode, encode, most_bytes
from ..codec.parse import named
from ..comm import Communicator, init
from ..errors import InvalidArgument, error_context
from ..runtime.messages.agreement import agreement
from ..runtime.monitor.codec_span import CodecSpan, in_codec_span
from ..training.state.state_dicts import VERSION, Entries, stored
from .arguments import check, default_gamma
from .topology import Topology, checked_peers

_HEADER_BYTES = 32  # bytes of a message before its elements: docs/internals/wire.md

#: A parsed state dict: step, weight, arrays and the pending correction.
Loaded = tuple[int, float, dict[str, np.ndarray], np.ndarray | None]


class Gossip:
    """Moves each rank's array towards the mean over all ranks, by exchanges with a few neighbours at a time.

    ::

        gossip = pycoll.gossip.Gossip(pycoll.gossip.Exponential(), comm=comm)
        for ...:
            x -= rate * gradient(x)
            gossip.mix(x)

    Each Gossip object handles one array, in one of three modes:

    - plain: x becomes W x (Lian et al., arXiv 1705.09056);
    - ``push_sum=True``: a weight is sent with the array and is divided out (Kempe et al., FOCS 2003; for training
      Assran et al., arXiv 1811.10792), so that unbalanced topologies also converge to the mean. Changes to x between
      exchanges are weighted by the rank's current weight; the weights average 1 over ranks;
    - ``codec=``: CHOCO (Koloskova et al., arXiv 1902.00340). Ranks send the encoded difference between the array and
      their neighbours' estimate of it; the compression error is part of the next difference, which is error feedback.
      Each rank keeps two arrays for that, however many neighbours it has.

    Construction is collective, and so is a first call of mix() or start(). Messages are sent on a duplicate of `comm`.

    Args:
        comm: the ranks.
        topology: one of pycoll.gossip, the same on all ranks; with a codec it must be static and balanced.
        codec: any of pycoll.codec but SharedScale and PowerSGD, which need all ranks. Arrays are float32 then.
        gamma: the step size towards the neighbours, above 0 and at most 1. By default 1 without a codec; 0.8 for dense
            ones, 0.05 for Sign, 2 · ratio (at most 0.8) for TopK and TileTopK, and ratio / 2 for RandomK. Too large a
            gamma lets the compression error grow without bound; see docs/systems/gossip.md.
        push_sum: for topologies that are not balanced.

    Raises:
        InvalidArgument: an argument is invalid, or the topology does not support this number of ranks.
        MismatchError: ranks passed different arguments. Raised on every rank.
    """

    def __init__(
        self,
        topology: Topology,
        comm: Communicator | None = None,
        *,
        codec: Codec | str | None = None,
        gamma: float | None = None,
        push_sum: bool = False,
    ) -> None:
        comm = init() if comm is None else comm
        with agreement(comm, "Gossip") as facts:
            self.codec: Codec | None = named(codec)
            if gamma is None:
                gamma = default_gamma(self.codec, comm.rank)
            check(topology, self.codec, gamma, push_sum, comm.rank)
            topology.check(comm.size)
            facts.update(topology=topology, codec=repr(self.codec), gamma=float(gamma), push_sum=push_sum)
        self.topology, self.gamma, self.push_sum = topology, float(gamma), push_sum
        self.step = 0  # number of the next exchange
        self.weight = 1.0  # of push-sum
        self._comm = comm.dup()
        self._state: dict[str, np.ndarray] = {}  # with a codec: the public estimate of x, and W times the estimates
        self._correction: np.ndarray | None = None  # what a completed exchange adds to x
        self._sent: np.ndarray | None = None
        self._receiving: list[tuple[float, np.ndarray, Any]] = []  # weight, message, work
        self._sending: list[Any] = []
        # This caches _neighbours() for each step of the topology's period.
        self._plans: dict[int, tuple[list[tuple[int, float]], Sequence[int]]] = {}
        self._messages = self._wire_bytes = 0
        self._agreed: str | None = None  # the arrays' dtype and size, once ranks have agreed on them

    def mix(self, x: Any) -> Any:
        """Runs one exchange in place, and returns x.

        x: contiguous float32 or float64, in NumPy or in a torch tensor on the CPU.
        """
        self.start(x)
        return self.finish(x)

    def start(self, x: Any) -> None:
        """Starts an exchange: sends x to the neighbours without waiting.

        x may be changed before finish(), which adds the correction that mix() would have applied to x as it is now.
        """
        values = self._checked_flat_view(x)
        if self._sent is not None:
            raise self._argument_error(f"start() before exchange {self.step} was finished; call finish() first")
        sources, peers = self._neighbours()
        message = self._build_message(values)
        self._sent = message
        with self._error_context():
            # In calls of their own, two neighbours' long arrays may travel one after the other.
            for peer, (source, weight) in zip(peers, sources, strict=False):
                buffer = np.empty_like(message)
                self._sending.append(self._comm.sendrecv(message, peer, buffer, source, wait=False))
                self._receiving.append((weight, buffer, self._sending[-1]))
            for source, weight in sources[len(peers) :]:
                buffer = np.empty_like(message)
                self._receiving.append((weight, buffer, self._comm.recv(buffer, source, wait=False)))
            for peer in peers[len(sources) :]:
                self._sending.append(self._comm.send(message, peer, wait=False))
        self._messages += len(self._sending)
        self._wire_bytes += len(self._sending) * (message.nbytes + _HEADER_BYTES)

    def finish(self, x: Any) -> Any:
        """Waits for the neighbours' arrays and adds the resulting correction to x; returns x."""
        values = self._checked_flat_view(x)
        self._receive()
        if self._correction is None:
            raise self._argument_error("finish() without a start(); call start() first")
        with versioned(x):
            values += self._correction
        self._correction = None
        return x

    def consensus_distance(self, x: Any) -> float:
        """Returns the root mean square, over ranks, of x's distance from their mean. Collective: an allreduce."""
        values = self._checked_flat_view(x).astype(np.float64)
        mean = self._comm.allreduce(values.copy(), op="avg")
        square = self._comm.allreduce(np.array([np.square(values - mean).sum()]), op="avg")
        return math.sqrt(float(square[0]))

    @property
    def spectral_gap(self) -> float:
        """The rate at which exchanges without a codec converge to consensus. See Topology.spectral_gap."""
        return self.topology.spectral_gap(self._comm.size)

    def average(self, x: Any) -> Any:
        """Sets x on all ranks to the exact value that exchanges would converge to; returns x. Collective."""
        values = self._checked_flat_view(x)
        if self._sent is not None:
            self.finish(x)
        with versioned(x):
            if self.push_sum:
                values *= self.weight
                self.weight = 1.0
            self._comm.allreduce(values, op="avg")  # weights sum to the number of ranks
        return x

    @property
    def under_way(self) -> bool:
        """True between start() and finish()."""
        return self._sent is not None or self._correction is not None

    def stats(self) -> dict[str, int]:
        """Returns ``comm.stats``, plus this rank's exchanges and sent messages; wire_bytes includes message headers.

        The all-reduces of average() and consensus_distance() are not part of wire_bytes.
        """
        return {
            **self._comm.stats(),
            "exchanges": self.step,
            "messages": self._messages,
            "wire_bytes": self._wire_bytes,
        }

    def state_dict(self) -> dict[str, Any]:
        """Returns this rank's state, which differs between ranks. Waits for a pending exchange."""
        self._receive()
        owner = {"version": VERSION, "rank": self._comm.rank, "ranks": self._comm.size}
        own = {"step": self.step, "weight": self.weight, "arrays": self._state, "pending": self._correction}
        return _copy_arrays({**owner, **own})

    def full_state_dict(self, root: int = 0) -> dict[str, Any] | None:
        """Returns the states of all ranks, on rank `root`; None on the others. Collective."""
        states = self._comm.gather_object(self.state_dict(), root)
        return None if states is None else {"version": VERSION, "states": [_copy_arrays(state) for state in states]}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Loads this rank's state_dict(), or a full_state_dict().

        Raises InvalidArgument, and changes nothing, for a state that is damaged, newer, or of another rank or number of
        ranks.
        """
        self._load_parsed(self._parse_state(state))

    def _parse_state(self, state: Any) -> Loaded:
        rank, size = self._comm.rank, self._comm.size
        saved = Entries("Gossip", state, rank).versioned()
        if "states" in state:
            if not isinstance(states := state["states"], (list, tuple)) or not states:
                raise saved.wrong("states", "a list with a state for each rank")
            saved = Entries("Gossip", states[rank % len(states)], rank).versioned()
        if (owner := (saved.whole("rank"), saved.whole("ranks", 1))) != (rank, size):
            raise InvalidArgument(
                f"Gossip: a state of rank {owner[0]} of {owner[1]} was given to rank {rank} of {size}"
            )
        kept, arrays = saved.part("arrays"), {}
        if kept.state:
            known = kept.array("known")
            arrays = {"known": known, "sums": kept.array("sums", known.size)}
        pending = None if saved.get("pending") is None else saved.array("pending", known.size if arrays else None)
        return saved.whole("step"), saved.positive("weight"), arrays, pending

    def _load_parsed(self, loaded: Loaded) -> None:
        self._receive()
        self.step, self.weight, self._state, self._correction = loaded

    def close(self) -> None:
        """Closes the communicator. Other ranks' exchanges with this rank then raise, so all ranks should call it."""
        self._comm.close()

    # ---- Internals

    def _error_context(self) -> AbstractContextManager[None]:
        return error_context(f"Gossip: rank {self._comm.rank} in exchange {self.step}")

    def _argument_error(self, what: str) -> InvalidArgument:
        return InvalidArgument(f"Gossip: rank {self._comm.rank} got {what}")

    def _neighbours(self) -> tuple[list[tuple[int, float]], Sequence[int]]:
        """Returns this step's senders to this rank, as (rank, mixing weight) pairs, and the ranks that it sends to."""
        rank, size = self._comm.rank, self._comm.size
        period = self.topology.period(size)
        step = self.step if period is None else self.step % period
        if step not in self._plans:
            peers = checked_peers(self.topology, size, step)
            sources = [(source, 1 / (1 + len(targets))) for source, targets in enumerate(peers) if rank in targets]
            if period is None:
                self._plans.clear()
            self._plans[step] = sources, peers[rank]
        return self._plans[step]

    def _build_message(self, values: np.ndarray) -> np.ndarray:
        """Returns what neighbours get: the array, followed by any push-sum weight, or an encoded difference."""
        if self.codec is not None:
            if not self._state:
                # These are float64, since rounding differences between ranks would bias x in every later step.
                self._state = {name: np.zeros(values.size) for name in ("known", "sums")}
            codec = self.codec.at(self.step)
            # The length is the same on all ranks, so that no other message has to announce it.
            wire = np.zeros(most_bytes(codec, values.size), np.uint8)
            with CodecSpan("encode", codec):
                difference = (values - self._state["known"]).astype(np.float32)
                encode(difference, codec, step=self.step, stream=self._comm.rank, wire=wire)
            return wire
        if self.push_sum:
            return np.append(values * values.dtype.type(self.weight), values.dtype.type(self.weight))
        return values.copy()

    def _receive(self) -> None:
        """Waits for the exchange in flight, if there is one, and computes the correction that finish() adds."""
        if self._sent is None:
            return
        with self._error_context():
            for _, _, work in self._receiving:
                work.wait()
            for work in self._sending:
                work.wait()
        message, self._sent = self._sent, None
        own_weight = 1 / (1 + len(self._sending))
        self._correction = (
            self._choco_correction(message, own_weight)
            if self.codec is not None
            else self._plain_correction(message, own_weight)
        )
        self._receiving, self._sending = [], []
        self.step += 1

    def _plain_correction(self, message: np.ndarray, own_weight: float) -> np.ndarray:
        mixed = message * message.dtype.type(own_weight)
        for weight, received, _ in self._receiving:
            received *= received.dtype.type(weight)
            mixed += received
        if not self.push_sum:
            mixed -= message
            mixed *= message.dtype.type(self.gamma)
            return mixed
        before = message[:-1] / message[-1]
        self.weight = float(mixed[-1])
        return mixed[:-1] / mixed[-1] - before

    @in_codec_span("decode")
    def _choco_correction(self, message: np.ndarray, own_weight: float) -> np.ndarray:
        known, sums = self._state["known"], self._state["sums"]
        for weight, wire, _ in [(own_weight, message, None), *self._receiving]:
            difference = decode(wire, np.empty(known.size, np.float32))
            if wire is message:
                known += difference
            sums += weight * difference.astype(np.float64)
        return ((sums - known) * self.gamma).astype(np.float32)

    def _checked_flat_view(self, x: Any) -> np.ndarray:
        """Returns x as a flat NumPy view. In the first call, the ranks compare its size and dtype."""
        if self._agreed is None:
            with agreement(self._comm, "Gossip") as facts:
                facts["the array"] = kind = _describe(self._flat_view(x))
            self._agreed = kind
        values = self._flat_view(x)
        if _describe(values) != self._agreed:
            raise self._argument_error(f"{_describe(values)}, but earlier exchanges had {self._agreed}")
        return values

    def _flat_view(self, x: Any) -> np.ndarray:
        values = x
        if hasattr(x, "detach"):  # a torch tensor
            try:
                values = x.detach().numpy()
            except TypeError:  # torch raises it for bfloat16, and for tensors on a device.
                values = None
        if not isinstance(values, np.ndarray) or not values.flags.c_contiguous or not values.flags.writeable:
            got = f"{x.dtype}{list(x.shape)}" if hasattr(x, "shape") else type(x).__name__
            raise self._argument_error(
                f"{got}, wanted a contiguous NumPy array, or a torch tensor on the CPU, that can be written to"
            )
        wanted = ("float32",) if self.codec is not None else ("float32", "float64")
        if values.dtype.name not in wanted:
            raise self._argument_error(f"{_describe(values)}, wanted {' or '.join(wanted)}")
        return values.reshape(-1)


def _copy_arrays(state: dict[str, Any]) -> dict[str, Any]:
    """Returns the state with NumPy copies of its arrays, including those that were saved as tensors."""
    pending = None if state["pending"] is None else stored(state["pending"])
    return {**state, "arrays": {name: stored(array) for name, array in state["arrays"].items()}, "pending": pending}


def _describe(values: np.ndarray) -> str:
    return f"{values.dtype.name}[{values.size}]"


__all__ = ["Gossip"]
