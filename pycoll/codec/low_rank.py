"""The all-reduces of PowerSGD with a budget of bits, whose factors are quantized. See docs/codec-internals.md."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np

from ..device_arrays import check_storage
from ..errors import InvalidArgument
from ..trace.codec_span import CodecSpan, Phase
from .codecs import Elias
from .exact_products import orthonormal_rows
from .factored_matrix import FactoredMatrix
from .feedback import Feedback
from .matrices import cast, library_of, plain_arithmetic, zeros

FACTOR_CODEC, NARROW_CODEC = Elias(3), Elias(2)
_LEAST_SIDE = 64
_BOUND_FACTOR = 2  # Factors leave more behind than a quantizer, so their residual may be so many times as long.
_MOST_SHIFT = 40  # A long factor is multiplied by at most this power of two.
_TYPES = ("float32", "float16", "bfloat16")


def rank_within(bits: float, shape: tuple[int, ...]) -> int:
    """The rank whose factors take at most so many bits for each element; 0 if the array is too narrow for factors."""
    rows, columns = math.prod(shape[:1]), math.prod(shape[1:])
    if min(rows, columns) < _LEAST_SIDE:
        return 0
    return int(bits * rows * columns / (FACTOR_CODEC.bits * (rows + columns)))


class LowRankRun:
    """One operation under way. Its short factors and narrow arrays start at once, and send_long() or wait() goes on.

    how: the PowerSGD. comm: has an allreduce() like a Communicator's. options: op, and further arguments of its calls.
    """

    def __init__(
        self, how: Any, comm: Any, x: Any, out: Any, feedback: Feedback | None, options: dict[str, Any]
    ) -> None:
        self._how, self._comm, self._options, self._result = how, comm, options, out
        self._feedback = feedback = feedback or Feedback()
        inputs, outputs, residual = _checked(comm.rank, x, out, feedback.residual)
        self._seconds = {"encode": 0.0, "decode": 0.0}
        self._calls: list[tuple[Any, Feedback]] = []
        self._is_long_sent = self._is_done = False
        self._ends = [0, *itertools.accumulate(math.prod(array.shape) for array in inputs)]
        ranks = [rank_within(how.bits, tuple(array.shape)) for array in inputs]
        self._matrices: dict[int, FactoredMatrix] = {}
        for i in (i for i, rank in enumerate(ranks) if rank):
            kept = None if residual is None else residual[self._ends[i] : self._ends[i + 1]]
            arrays = (a if a is None else a.reshape(len(inputs[i]), -1) for a in (inputs[i], outputs[i], kept))
            self._matrices[i] = FactoredMatrix(next(arrays), next(arrays), next(arrays), ranks[i], how.seed)
        if self._matrices:
            self._like = inputs[0]
            self._send_short()
        for rank, group in itertools.groupby(range(len(ranks)), lambda i: bool(ranks[i])):
            if not rank:  # Neighbours share a call, since their residual is in one piece.
                begin, *_, end = [*(places := list(group)), places[-1] + 1]
                narrow = Feedback(residual=None if residual is None else residual[self._ends[begin] : self._ends[end]])
                narrow._set_rule(*feedback._rule)
                results = None if out is x else outputs[begin:end]
                self._start(comm, inputs[begin:end], narrow, codec=NARROW_CODEC, out=results, op=options["op"])

    def __repr__(self) -> str:
        return f"<pycoll.Work of {self._how!r}: {'done' if self._is_done else 'to be waited for'}>"

    def _send_short(self) -> None:
        with self._computing("encode"):
            library, matrices = library_of(self._like), self._matrices.values()
            shapes = [*(matrix.short_shape for matrix in matrices), (len(matrices),)]
            short, (*self._shorts, self._shifts) = self._joined(shapes)
            bound = _BOUND_FACTOR * self._feedback._rule[0]
            sizes = library.stack([matrix.add_residual(bound) for matrix in matrices])
            for (i, matrix), part in zip(self._matrices.items(), self._shorts, strict=True):
                matrix.make_short(part, self._guess(i))
            # Long factors share the codec's blocks too, and need scales that all ranks know. These travel along.
            self._shifts[:] = library.nan_to_num(library.log2(sizes.max() / sizes), posinf=0).clip(0, _MOST_SHIFT)
        self._start(self._comm, short, Feedback())

    def _guess(self, i: int) -> Any:
        """The matrix's last long factor. Ranks may have different ones, or none, and still get the same result."""
        guesses = self._feedback.factors.get("q", ())
        guess = guesses[i] if i < len(guesses) else None
        if guess is None or tuple(guess.shape) != self._matrices[i].long_shape:
            return None
        if isinstance(self._like, np.ndarray):
            return np.asarray(guess)
        return library_of(self._like).as_tensor(guess, device=self._like.device)  # A checkpoint's is NumPy's.

    def has_short(self) -> bool:
        """True if send_long() would not wait."""
        return not self._matrices or bool(self._calls[0][0].done())

    def send_long(self, comm: Any, timeout: float | None = None) -> None:
        """Starts the second all-reduce, unless it has been. comm: the first one's, or a duplicate of it."""
        if self._is_long_sent or not self._matrices:
            return
        self._calls[0][0].wait(timeout)
        with self._computing("encode"):
            shapes = [matrix.long_shape for matrix in self._matrices.values()]
            (self._long, self._longs), (mean, self._means) = self._joined(shapes), self._joined(shapes)
            self._error = zeros(mean, len(mean))
            shifts = cast(library_of(mean).nan_to_num(self._shifts).round().clip(0, _MOST_SHIFT), "int64")
            parts = self._longs, orthonormal_rows(self._shorts), cast(2**shifts, "float32")
            for matrix, long, basis, scale in zip(self._matrices.values(), *parts, strict=True):
                matrix.make_long(long, basis, scale)
        self._is_long_sent = True
        self._start(comm, self._long, Feedback(residual=self._error), out=mean)

    def wait(self, timeout: float | None = None) -> None:
        """Waits for all all-reduces, and writes the result and the residual."""
        if self._is_done:
            return
        self.send_long(self._comm, timeout)
        for work, _ in self._calls:
            work.wait(timeout)
        guesses: list[Any] = [None] * (len(self._ends) - 1)
        if self._matrices:
            with self._computing("decode"):
                self._long -= self._error
                for (i, matrix), sent, mean in zip(self._matrices.items(), self._longs, self._means, strict=True):
                    matrix.finish(sent, mean, self._comm.size if self._options["op"] == "sum" else 1)
                    guesses[i] = mean
            del self._long, self._longs, self._error
        self._feedback.factors = {"q": guesses}
        self._note()
        self._is_done, self._matrices, self._calls = True, {}, []

    def done(self) -> bool:
        """True after wait()."""
        return self._is_done

    def result(self) -> Any:
        """The array, or list of arrays, with the result; waits for it."""
        self.wait()
        return self._result

    def _start(self, comm: Any, x: Any, feedback: Feedback, **given: Any) -> None:
        options = self._options | {"op": "avg", "codec": FACTOR_CODEC} | given
        self._calls.append((comm.allreduce(x, feedback=feedback, wait=False, **options), feedback))

    def _joined(self, shapes: list[Any]) -> tuple[Any, list[Any]]:
        """A flat array of zeros, and views of it in these shapes."""
        ends = list(itertools.accumulate(map(math.prod, shapes), initial=0))
        flat = zeros(self._like, ends[-1])
        return flat, [flat[a:b].reshape(shape) for (a, b), shape in zip(itertools.pairwise(ends), shapes, strict=True)]

    @contextmanager
    def _computing(self, phase: Phase) -> Iterator[None]:
        with CodecSpan(phase, self._how, self._comm) as span, plain_arithmetic(self._like):
            yield
        self._seconds[phase] += span.seconds

    def _note(self) -> None:
        report = Feedback().report
        for _, feedback in self._calls:
            report = {key: total + feedback.report[key] for key, total in report.items()}
        for phase, seconds in self._seconds.items():
            report[f"{phase}_seconds"] += seconds
        self._feedback.note(report | {"kept": self._ends[-1]})


def _checked(rank: int, x: Any, out: Any, residual: Any) -> tuple[list[Any], list[Any], Any]:
    """Inputs, outputs and the flat residual, all in one library. Raises InvalidArgument."""
    inputs, outputs = (list(each) if isinstance(each, (list, tuple)) else [each] for each in (x, out))
    arrays, got = [*inputs, *outputs, *([] if residual is None else [residual])], f"allreduce: rank {rank} got"
    tensor = next((array for array in arrays if hasattr(array, "data_ptr")), None)
    for i, array in enumerate(arrays):
        check_storage(f"allreduce with PowerSGD on rank {rank}", array)
        is_numpy, kind = isinstance(array, np.ndarray), getattr(array, "dtype", type(array).__name__)
        is_whole = array.flags.c_contiguous if is_numpy else hasattr(array, "data_ptr") and array.is_contiguous()
        if not is_whole or str(kind).removeprefix("torch.") not in _TYPES:
            raise InvalidArgument(
                f"{got} PowerSGD and {kind}, wanted C-contiguous float32, float16 or bfloat16, NumPy's or torch's"
            )
        if tensor is not None:
            arrays[i] = library_of(tensor).from_numpy(array) if is_numpy else array.detach()
            if arrays[i].device != tensor.device:
                raise InvalidArgument(f"{got} PowerSGD with arrays or a residual on several devices, wanted one")
    residual = None if residual is None else arrays.pop().reshape(-1)
    inputs, outputs = arrays[: len(inputs)], arrays[len(inputs) :]
    if [(a.shape, a.dtype) for a in inputs] != [(a.shape, a.dtype) for a in outputs]:
        raise InvalidArgument(f"{got} out arrays whose shapes or types differ from the inputs'")
    if residual is not None and len(residual) != (count := sum(math.prod(array.shape) for array in inputs)):
        raise InvalidArgument(f"{got} a residual of {len(residual)} elements for {count}")
    return inputs, outputs, residual
