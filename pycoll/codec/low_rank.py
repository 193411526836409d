"""The all-reduces of PowerSGD(bits=...), whose factors are quantized. See docs/internals/compression.md."""

import itertools
import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import numpy as np

from ..base.device_arrays import check_storage
from ..errors import InvalidArgument
from ..runtime.monitor.codec_span import CodecSpan, Phase
from .codecs import Elias
from .factored_bucket import FactoredBucket, FactorPlan
from .feedback import Feedback
from .matrices import library_of, plain_arithmetic

FACTOR_CODEC, NARROW_CODEC = Elias(3), Elias(2)
_MIN_SIDE, _MIN_ROW_BITS = 64, 16  # The second keeps the rank above 1.
# Factors leave more behind than a quantizer, so their residual may be so many times as long.
_RESIDUAL_BOUND_FACTOR = 2
_DTYPES = ("float32", "float16", "bfloat16")


def rank_within(bits: float, shape: tuple[int, ...]) -> int:
    """Returns the highest matrix rank whose factors take at most `bits` per element; 0 if the array is too narrow."""
    rows, columns = math.prod(shape[:1]), math.prod(shape[1:])
    if min(rows, columns) < max(_MIN_SIDE, _MIN_ROW_BITS / bits):
        return 0
    return int(bits * rows * columns / (FACTOR_CODEC.bits * (rows + columns)))


def bits_of(bits: float, shape: tuple[int, int]) -> float:
    """Returns the size in bits of a matrix's factors under a budget of `bits` per element.

    The size includes one extra row of weights in the short factor.
    """
    return FACTOR_CODEC.bits * (rank_within(bits, shape) * sum(shape) + min(shape))


class _Request(NamedTuple):
    """All that the plan of an allreduce depends on."""

    codec: Any
    shapes: tuple[tuple[int, ...], ...]
    unfactored: frozenset[int]
    rule: int
    bound: float
    encoders: int


class _Plan:
    """Which arrays of an allreduce are factored, and which are too narrow. The Feedback keeps it for the next step."""

    def __init__(self, request: _Request) -> None:
        codec, shapes, unfactored, rule, bound, encoders = self.request = request
        self.offsets = [0, *itertools.accumulate(map(math.prod, shapes))]
        ranks = [0 if i in unfactored else rank_within(codec.bits, shape) for i, shape in enumerate(shapes)]
        self.factored = [i for i, rank in enumerate(ranks) if rank]
        matrices = [(shapes[i][0], math.prod(shapes[i][1:]), ranks[i], self.offsets[i]) for i in self.factored]
        self.factors = FactorPlan(
            matrices, self.offsets[-1], rule, _RESIDUAL_BOUND_FACTOR * bound, codec.seed, encoders
        )
        #: Narrow neighbours share a call, since their residual is in one piece.
        self.narrow: list[slice] = []
        for is_factored, group in itertools.groupby(range(len(ranks)), lambda i: bool(ranks[i])):
            if not is_factored:
                places = list(group)
                self.narrow.append(slice(places[0], places[-1] + 1))

    @staticmethod
    def of(feedback: Feedback, codec: Any, arrays: list[Any], encoders: int) -> _Plan:
        shapes, unfactored = tuple(array.shape for array in arrays), frozenset(feedback._unfactored)
        request = _Request(codec, shapes, unfactored, feedback._low_rank_rule, feedback._rule[0], encoders)
        plan: _Plan | None = feedback._low_rank_plan
        if plan is None or plan.request != request:
            plan = feedback._low_rank_plan = _Plan(request)
        return plan


class LowRankRun:
    """A pending low-rank allreduce, which sends each matrix as a short and a long factor.

    The constructor sends the short factors, and any arrays that are too narrow to factor. send_long() or wait() sends
    the long factors.

    codec: the PowerSGD codec.
    comm: any object with an allreduce() like a Communicator's.
    options: `op` and further keyword arguments for allreduce(); also `encoders`, the number of ranks that encode a
        contribution to each sum.
    """

    def __init__(
        self, codec: Any, comm: Any, x: Any, out: Any, feedback: Feedback | None, options: dict[str, Any]
    ) -> None:
        encoders = options.pop("encoders", comm.size)
        self._codec, self._comm, self._options, self._result = codec, comm, options, out
        self._feedback = feedback = feedback or Feedback()
        inputs, outputs, residual = checked_arrays(comm.rank, x, out, feedback.residual)
        self._seconds = {"encode": 0.0, "decode": 0.0}
        self._works_and_feedbacks: list[tuple[Any, Feedback]] = []
        self._is_long_sent = self._is_done = False
        self._plan = plan = _Plan.of(feedback, codec, inputs, encoders)
        self._bucket: FactoredBucket | None = None
        if plan.factored:
            self._first_input = inputs[0]
            gradients, outs = ([arrays[i] for i in plan.factored] for arrays in (inputs, outputs))
            with self._timed_phase("encode"):
                self._bucket = FactoredBucket(plan.factors, gradients, outs, residual)
                short = self._bucket.make_short(list(self._guesses(inputs[0])))
            self._start_allreduce(comm, short, Feedback())
        for arrays in plan.narrow:
            elements = slice(plan.offsets[arrays.start], plan.offsets[arrays.stop])
            narrow = Feedback(residual=None if residual is None else residual[elements])
            narrow._set_rule(*feedback._rule)
            results = None if out is x else outputs[arrays]
            self._start_allreduce(comm, inputs[arrays], narrow, codec=NARROW_CODEC, out=results, op=options["op"])

    def __repr__(self) -> str:
        return f"<pycoll.Work of {self._codec!r}: {'done' if self._is_done else 'to be waited for'}>"

    def _guesses(self, like: Any) -> Iterator[Any]:
        """Yields each factored matrix's guess from the last step, or None if it has none of the right shape."""
        guesses = self._feedback.factors.get("q", ())
        for i, layout in zip(self._plan.factored, self._plan.factors.layouts, strict=True):
            guess = guesses[i] if i < len(guesses) else None
            if guess is None or tuple(guess.shape) != (layout.rank, layout.length):
                yield None
            elif isinstance(like, np.ndarray):
                yield np.asarray(guess)
            else:
                yield library_of(like).as_tensor(guess, device=like.device).contiguous()  # A checkpoint's is NumPy's.

    def has_short(self) -> bool:
        """True if the all-reduce of the short factors has finished, so that send_long() would not block."""
        return not self._bucket or bool(self._works_and_feedbacks[0][0].done())

    def has_long(self) -> bool:
        """True if all all-reduces have finished, so that wait() would not block."""
        is_sent = self._is_long_sent or not self._bucket
        return is_sent and all(work.done() for work, _ in self._works_and_feedbacks)

    def send_long(self, comm: Any, timeout: float | None = None) -> None:
        """Starts the all-reduce of the long factors, unless it has started.

        comm: the communicator of the short factors' all-reduce, or a duplicate of it.
        """
        if self._is_long_sent or not self._bucket:
            return
        self._works_and_feedbacks[0][0].wait(timeout)
        with self._timed_phase("encode"):
            long, errors, means = self._bucket.make_long()
        self._is_long_sent = True
        self._start_allreduce(comm, long, Feedback(residual=errors), out=means)

    def wait(self, timeout: float | None = None) -> None:
        """Waits for all all-reduces, and writes the result and the residual."""
        if self._is_done:
            return
        self.send_long(self._comm, timeout)
        for work, _ in self._works_and_feedbacks:
            work.wait(timeout)
        guesses: list[Any] = [None] * len(self._plan.request.shapes)
        if self._bucket:
            with self._timed_phase("decode"):
                found = self._bucket.finish(self._comm.size if self._options["op"] == "sum" else 1)
            for i, guess in zip(self._plan.factored, found, strict=True):
                guesses[i] = guess
        self._feedback.factors = {"q": guesses}
        self._record_report()
        self._is_done, self._bucket, self._works_and_feedbacks = True, None, []

    def result(self) -> Any:
        """Waits, and returns the array, or list of arrays, with the result."""
        self.wait()
        return self._result

    def _start_allreduce(self, comm: Any, x: Any, feedback: Feedback, **overrides: Any) -> None:
        options = self._options | {"op": "avg", "codec": FACTOR_CODEC} | overrides
        self._works_and_feedbacks.append((comm.allreduce(x, feedback=feedback, wait=False, **options), feedback))

    @contextmanager
    def _timed_phase(self, phase: Phase) -> Iterator[None]:
        with CodecSpan(phase, self._codec, self._comm) as span, plain_arithmetic(self._first_input):
            yield
        self._seconds[phase] += span.seconds

    def _record_report(self) -> None:
        report = Feedback().report
        for _, feedback in self._works_and_feedbacks:
            report = {key: total + feedback.report[key] for key, total in report.items()}
        for phase, seconds in self._seconds.items():
            report[f"{phase}_seconds"] += seconds
        self._feedback.note(report | {"kept": self._plan.offsets[-1]})


def checked_arrays(rank: int, x: Any, out: Any, residual: Any) -> tuple[list[Any], list[Any], Any]:
    """Returns the inputs, the outputs and the flat residual: all torch tensors if any is one, else NumPy arrays.

    Raises InvalidArgument unless they are contiguous float32, float16 or bfloat16 on one device, and match in size.
    Each output must have its input's shape and dtype.
    """
    inputs, outputs = (list(each) if isinstance(each, (list, tuple)) else [each] for each in (x, out))
    arrays, got = [*inputs, *outputs, *([] if residual is None else [residual])], f"allreduce: rank {rank} got"
    tensor = next((array for array in arrays if hasattr(array, "data_ptr")), None)
    for i, array in enumerate(arrays):
        check_storage(f"allreduce with PowerSGD on rank {rank}", array)
        is_numpy, kind = isinstance(array, np.ndarray), getattr(array, "dtype", type(array).__name__)
        is_dense = array.flags.c_contiguous if is_numpy else hasattr(array, "data_ptr") and array.is_contiguous()
        if not is_dense or str(kind).removeprefix("torch.") not in _DTYPES:
            raise InvalidArgument(
                f"{got} PowerSGD and {kind}, wanted C-contiguous float32, float16 or bfloat16, NumPy's or torch's"
            )
        if tensor is not None:
            arrays[i] = (
                library_of(tensor).from_numpy(array) if is_numpy else array.detach() if array.requires_grad else array
            )
            if arrays[i].device != tensor.device:
                raise InvalidArgument(f"{got} PowerSGD with arrays or a residual on several devices, wanted one")
    residual = None if residual is None else arrays.pop().reshape(-1)
    inputs, outputs = arrays[: len(inputs)], arrays[len(inputs) :]
    if [(a.shape, a.dtype) for a in inputs] != [(a.shape, a.dtype) for a in outputs]:
        raise InvalidArgument(f"{got} out arrays whose shapes or types differ from the inputs'")
    if residual is not None and len(residual) != (count := sum(math.prod(array.shape) for array in inputs)):
        raise InvalidArgument(f"{got} a residual of {len(residual)} elements for {count}")
    return inputs, outputs, residual
