"""PowerSGD (Vogels, Karimireddy, Jaggi, arXiv 1905.13727): matrices travel as two thin factors."""

import itertools
import math
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from operator import methodcaller
from typing import Any

import numpy as np

from .. import _core
from ..base.arguments import check_number, check_whole
from ..base.device_arrays import check_storage
from ..errors import InvalidArgument
from ..runtime.monitor.codec_span import CodecSpan, Phase
from ..runtime.monitor.group import traced_groups
from .base import Codec
from .feedback import Feedback
from .low_rank import LowRankRun, checked_arrays, rank_within


@dataclass(frozen=True)
class PowerSGD(Codec):
    """Approximates each matrix M (n, m) as P (n, rank) times Q (m, rank) transposed, using two dense allreduces.

    Runs one step of power iteration from the previous Q, which is stored in the feedback (without feedback, from a
    random Q based on `seed`). Arrays of more than two dimensions count as matrices of shape (first dimension, product
    of the rest). Arrays with fewer than two, or that would not shrink, are summed uncompressed together with the P
    factors.

    Use it with a list of matrices, with one feedback for all of them, so that their factors are sent together; or with
    a DistributedOptimizer. Arrays are float32; NumPy, or torch on the CPU or a CUDA device, which then computes the
    products. Ranks agree bit for bit if their processors and libraries are the same, since every rank multiplies the
    factors itself.

    bits: replaces `rank` with a budget of bits per element, above 0 and at most 2; "lowrank:0.5" names
        PowerSGD(bits=0.5). Factors are then quantized to three bits, and each matrix gets the highest rank that fits.
        Arrays with a side below 64, or below 16 / bits, are encoded with Elias(2) instead. Arrays may also be float16
        or bfloat16, and ranks agree bit for bit on any processors.
    """

    rank: int = 4
    seed: int = 0
    bits: float | None = field(default=None, kw_only=True)

    encodes_alone = False
    needs_matrices = True
    is_summable = True

    def __post_init__(self) -> None:
        check_whole("PowerSGD", "rank", self.rank, 1)
        if self.bits is not None:
            check_number("PowerSGD", "bits", self.bits, above=0, most=2)
            check_whole("PowerSGD", "seed", self.seed, 0)
            if self.rank != PowerSGD.rank:
                raise InvalidArgument(f"PowerSGD: wanted either a rank or bits, got {self.rank} and {self.bits}")

    def __repr__(self) -> str:
        size = f"rank={self.rank!r}" if self.bits is None else f"bits={self.bits!r}"
        return f"{type(self).__qualname__}({size}, seed={self.seed!r})"

    @property
    def bounds_residual(self) -> bool:  # type: ignore[override]
        """True if `bits` is set: the residual is then cleared when it grows far larger than the gradient."""
        return self.bits is not None

    @property
    def has_encoded_factors(self) -> bool:  # type: ignore[override]
        """True if `bits` is set: the factors are then quantized instead of sent as float32."""
        return self.bits is not None

    @property
    def core(self) -> _core.Encoder:  # type: ignore[override]
        """Raises InvalidArgument, because the compiled core does not implement this codec."""
        raise InvalidArgument(
            "PowerSGD: does not encode one rank's array by itself: its factors are made by all ranks; "
            'use a codec such as "int8"'
        )

    def checked_inputs(self, rank: int, x: Any, out: Any, feedback: Feedback | None, op: str) -> list[Any]:
        """Returns x as a list of arrays. Raises InvalidArgument if allreduce() would not accept these arguments."""
        if op not in ("sum", "avg"):
            raise InvalidArgument(f"allreduce: rank {rank} got PowerSGD and op {op}, wanted sum or avg")
        check = _checked_float32 if self.bits is None else checked_arrays
        return check(rank, x, out, None if feedback is None else feedback.residual)[0]

    def allreduce(self, comm: Any, x: Any, out: Any, feedback: Feedback | None, wait: bool, **options: Any) -> Any:
        """Reduces x into `out`, which may be x, by all-reducing first one low-rank factor and then the other.

        Returns `out`; or, if `wait` is False, a handle whose wait() runs the second allreduce.

        options: op, algo and timeout for the allreduces.
        """
        run = (_PowerSGDRun if self.bits is None else LowRankRun)(self, comm, x, out, feedback, options)
        return run.result() if wait else run

    def compresses(self, shape: tuple[int, ...]) -> bool:
        """True if the factors of an array of this shape have fewer elements than the array; with `bits`, always."""
        return self.bits is not None or self._rank_for(shape) > 0

    def _rank_for(self, shape: tuple[int, ...]) -> int:
        """Returns the rank of the factors for this shape, or 0 if the array is not sent as factors."""
        if self.bits is not None:
            return rank_within(self.bits, shape)
        n, m = _matrix_shape(shape)
        return self.rank if len(shape) >= 2 and self.rank * (n + m) < n * m else 0


class _PowerSGDRun:
    """The handle of a pending PowerSGD allreduce. The constructor starts the allreduce of P; wait() runs that of Q."""

    def __init__(
        self, codec: PowerSGD, comm: Any, x: Any, out: Any, feedback: Feedback | None, options: dict[str, Any]
    ) -> None:
        self._codec, self._comm, self._options, self._feedback, self._result = codec, comm, options, feedback, out
        self._seconds = {"encode": 0.0, "wire": 0.0, "decode": 0.0}
        with self._timed_phase("encode"):
            self._make_p(x, out)
        self._work = comm.allreduce(self._p, wait=False, **options)
        self._done = False

    def _make_p(self, x: Any, out: Any) -> None:
        codec, comm, feedback = self._codec, self._comm, self._feedback
        inputs, self._outputs, flat_residual = _checked_float32(
            comm.rank, x, out, feedback.residual if feedback else None
        )
        self._library = _library_of(inputs)
        ends = [0, *itertools.accumulate(map(_element_count, inputs))]
        residuals = [
            None if flat_residual is None else flat_residual[begin:end] for begin, end in itertools.pairwise(ends)
        ]
        self._has_residual = feedback is not None and feedback.residual is not None
        # The matrices to factor. With a residual, they are views of it, to which the inputs are added.
        self._matrices: list[Any] = []
        for array, residual in zip(inputs, residuals, strict=True):
            source = (
                array.reshape(_matrix_shape(array.shape))
                if residual is None
                else residual.reshape(_matrix_shape(array.shape))
            )
            if residual is not None:
                source += array.reshape(source.shape)
            self._matrices.append(source)
        self._is_factored = [codec.compresses(array.shape) for array in inputs]
        factors = {} if feedback is None else feedback.factors
        # All ranks must have the same Q, so it starts anew after a membership change.
        key = f"{codec.rank}:{codec.seed}:{comm.generation}:{[a.shape for a in inputs]}"
        if factors.get("key") != key:
            loaded = [] if "key" in factors else factors.get("q", [])  # those of a checkpoint have no key
            factors.update(key=key, q=self._random_q_factors(codec))
            for i, (q, guess) in enumerate(zip(loaded, factors["q"], strict=False)):
                if q is not None and guess is not None and q.shape == tuple(guess.shape):
                    factors["q"][i] = self._library.like(q, guess)
        self._q: list[Any] = factors["q"]
        self._factors = factors
        parts = [
            m @ q if factored else m for m, q, factored in zip(self._matrices, self._q, self._is_factored, strict=True)
        ]
        self._p, self._p_parts = self._concatenated(parts)

    def __repr__(self) -> str:
        return f"<pycoll.Work of PowerSGD: {'done' if self._done else 'to be waited for'}; began with {self._work!r}>"

    def wait(self, timeout: float | None = None) -> None:
        """Waits for both allreduces, and writes the result and the residual."""
        if self._done:
            return
        with self._timed_wait():
            self._work.wait(timeout)
        with self._timed_phase("encode"):
            own = self._make_q()
            summed, parts = self._concatenated(own)
        with self._timed_wait():
            self._comm.allreduce(summed, **self._options)
        group = traced_groups.get(self._comm)
        wire_bytes = group.last_wire_bytes() if group else 0
        with self._timed_phase("decode"):
            self._multiply_factors(own, summed, parts)
        self._record_report(wire_bytes, _element_count(summed))
        self._done = True

    @contextmanager
    def _timed_phase(self, phase: Phase) -> Iterator[None]:
        with CodecSpan(phase, self._codec, self._comm) as span:
            yield
        self._seconds[phase] += span.seconds

    @contextmanager
    def _timed_wait(self) -> Iterator[None]:
        begin = time.perf_counter()
        yield
        self._seconds["wire"] += time.perf_counter() - begin

    def _make_q(self) -> list[Any]:
        """Makes each P orthonormal, and returns this rank's factors Q."""
        for p, factored in zip(self._p_parts, self._is_factored, strict=True):
            if factored:
                # The scale of P, a sum or a mean, does not matter, since it is made orthonormal.
                p[...] = self._library.orthonormal(p)
        return [
            m.T @ p for m, p, factored in zip(self._matrices, self._p_parts, self._is_factored, strict=True) if factored
        ]

    def _multiply_factors(self, own: list[Any], summed: Any, parts: list[Any]) -> None:
        """Multiplies the factors, and writes the results and residuals.

        own: this rank's factors Q.
        summed: the all-reduced factors Q in one flat array.
        parts: a view of `summed` for each factor.
        """
        # NaNs and infinities are cleared, or they would be sent in every step. All ranks see them in the same sums.
        finite = self._library.finite
        has_nonfinite = not (finite(summed).all() and finite(self._p).all())
        own_factors, sums = iter(own), iter(parts)
        for i, (matrix, p) in enumerate(zip(self._matrices, self._p_parts, strict=True)):
            result = self._outputs[i].reshape(matrix.shape)
            if self._is_factored[i]:
                self._q[i] = self._library.copy(next(sums))
                if self._has_residual:
                    matrix -= p @ next(own_factors).T
                result[...] = p @ self._q[i].T
            else:
                result[...] = p
                if self._has_residual:
                    matrix[...] = 0
        if has_nonfinite:
            self._factors.clear()
            for matrix in self._matrices if self._has_residual else ():
                matrix[~finite(matrix)] = 0

    def _record_report(self, wire_bytes: int, count: int) -> None:
        """Records this operation's statistics in the Feedback.

        wire_bytes: the bytes sent by the second allreduce, which has `count` elements. The first allreduce sends as
        many bytes per element.
        """
        if self._feedback is None:
            return
        numbers = count + _element_count(self._p)
        wire_bytes = wire_bytes * numbers // count if count else 0
        seconds = {f"{name}_seconds": spent for name, spent in self._seconds.items()}
        elements = sum(map(_element_count, self._matrices))
        report = {"wire_bytes": wire_bytes, "sent": numbers, "kept": elements, "dense_payloads": 0}
        self._feedback.note({**seconds, **report})

    def _random_q_factors(self, codec: PowerSGD) -> list[Any]:
        random = np.random.Generator(np.random.Philox(codec.seed))
        return [
            self._library.like(random.standard_normal((m.shape[1], codec.rank), np.float32), m) if factored else None
            for m, factored in zip(self._matrices, self._is_factored, strict=True)
        ]

    def _concatenated(self, parts: list[Any]) -> tuple[Any, list[Any]]:
        """Returns one flat array with all parts, and views of it in their shapes."""
        if not parts:
            return self._library.like(np.empty(0, np.float32), self._matrices[0] if self._matrices else None), []
        flat = self._library.join([part.reshape(-1) for part in parts])
        views, begin = [], 0
        for part in parts:
            views.append(flat[begin : begin + _element_count(part)].reshape(part.shape))
            begin += _element_count(part)
        return flat, views

    def result(self) -> Any:
        """Waits, and returns the array, or list of arrays, with the result."""
        self.wait()
        return self._result


def _checked_float32(rank: int, x: Any, out: Any, residual: Any) -> tuple[list[Any], list[Any], Any]:
    """Returns the inputs, the outputs and the flat residual, as NumPy arrays or CUDA tensors.

    Raises InvalidArgument unless they are contiguous float32 of matching sizes, with the residual on the same kind of
    device as the inputs.
    """
    inputs, outputs = ([_as_float32_array(array, rank) for array in _as_list(each)] for each in (x, out))
    if [a.shape for a in inputs] != [a.shape for a in outputs]:
        raise InvalidArgument(f"allreduce: rank {rank} got out arrays whose shapes differ from the inputs'")
    if residual is None:
        return inputs, outputs, None
    flat_residual, count = _as_float32_array(residual, rank).reshape(-1), sum(map(_element_count, inputs))
    if _element_count(flat_residual) != count:
        raise InvalidArgument(
            f"allreduce: rank {rank} got a residual of {_element_count(flat_residual)} elements for {count}"
        )
    if _library_of([flat_residual, *inputs]) is not _library_of(inputs):
        raise InvalidArgument(f"allreduce: rank {rank} got a residual on another device than its arrays")
    return inputs, outputs, flat_residual


def _as_list(x: Any) -> list[Any]:
    return list(x) if isinstance(x, (list, tuple)) else [x]


class _NumPy:
    """The array functions that PowerSGD needs, for NumPy arrays."""

    join, finite, copy = np.concatenate, np.isfinite, np.copy

    @staticmethod
    def like(x: np.ndarray, _: Any) -> Any:
        return x

    @staticmethod
    def orthonormal(p: Any) -> Any:
        return np.linalg.qr(p.astype(np.float64))[0]


class _Torch:
    """The array functions that PowerSGD needs, for torch tensors on a CUDA device."""

    finite, copy = methodcaller("isfinite"), methodcaller("clone")

    @staticmethod
    def join(parts: list[Any]) -> Any:
        return sys.modules["torch"].cat(parts)

    @staticmethod
    def like(x: np.ndarray, other: Any) -> Any:
        return sys.modules["torch"].from_numpy(x).to(other.device)

    @staticmethod
    def orthonormal(p: Any) -> Any:
        return sys.modules["torch"].linalg.qr(p.double())[0]


def _library_of(arrays: list[Any]) -> type[_NumPy] | type[_Torch]:
    return _Torch if any(hasattr(array, "data_ptr") for array in arrays) else _NumPy


def _as_float32_array(x: Any, rank: int) -> Any:
    """Returns x as a NumPy array or a CUDA tensor. Raises InvalidArgument unless it is contiguous float32."""
    check_storage(f"allreduce with PowerSGD on rank {rank}", x)
    if hasattr(x, "data_ptr") and str(x.dtype) == "torch.float32":
        if x.is_cuda and x.is_contiguous():
            return x.detach()
        x = x.detach().numpy() if x.is_cpu else x
    if not isinstance(x, np.ndarray) or x.dtype != np.float32 or not x.flags.c_contiguous:
        got = getattr(x, "dtype", type(x).__name__)
        raise InvalidArgument(
            f"allreduce: rank {rank} got PowerSGD and {got}, wanted C-contiguous float32, NumPy's or torch's"
        )
    return x


def _element_count(x: Any) -> int:
    return math.prod(x.shape)


def _matrix_shape(shape: tuple[int, ...]) -> tuple[int, int]:
    return (shape[0], int(np.prod(shape[1:], dtype=np.int64))) if len(shape) >= 2 else (1, int(np.prod(shape)))


__all__ = ["PowerSGD"]
