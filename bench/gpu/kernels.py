"""Measures the reduce kernels and the codecs on one GPU, beside a copy, torch.topk and torch.compile.

    python bench/run.py kernels [--mib 1024] [--cases reduce int8 top-k compiled]

A time is the median of 15 calls between two CUDA events, each with fresh normal data and a flushed L2 cache. GB/s
counts only the bytes that must be read and written. Encoders write whole wires, and decoders check theirs first.
encode() takes only float32, so bfloat16 is measured in a one-rank all-reduce, which encodes and decodes.

The first 25 MiB must give the CPU's bits. On the whole array, the result and the new residual must add up to the input
and the old residual. A case that is wrong is not timed.
"""

import os
from collections.abc import Callable
from functools import partial
from typing import Any

from harness.command import parser_of

import pycoll
from pycoll import Cast, Chain, Elias, Fp8, Int2, Int4, Int8, RandomK, Sign, TileTopK, TopK
from pycoll.codec import decode, encode

from .figures import Figure, fail, leave_out, say
from .timing import TINY, KernelClock, in_words, size, want_torch

RATIO, BLOCK = 0.01, 256
CHECKED_BYTES, TARGET_MIB = 25 << 20, 1024
SETTLING_STEPS = 2 if TINY else 50  # A sparse codec's residual grows for about so many steps.
CODECS = {
    "int8": Int8(BLOCK),
    "int4": Int4(BLOCK),
    "top-k": TopK(RATIO),
    "exact-top-k": TopK(RATIO, exact=True),
    "elias:2": Elias(2),
    "tiles": TileTopK(RATIO),
    "bf16": Cast(),
    "int2": Int2(BLOCK),
    "e4m3": Fp8("e4m3", BLOCK),
    "sign": Sign(BLOCK),
    "top-k+int8": Chain(TopK(RATIO), Int8()),
    "random-k": RandomK(RATIO),
}
ALL_REDUCED = ("int8", "int4", "top-k", "elias:2")
CASES = ("reduce", *CODECS, "torch.topk", "compiled")
TARGETS = {
    "int8 encode with a residual": "quantize",
    "int4 encode with a residual": "quantize",
    **{f"{name} encode{how}": "top-k" for name in ("top-k", "exact-top-k") for how in ("", " with a residual")},
}


class WrongResult(Exception):
    pass


class Kernels:
    """Arrays of one size, and what a copy of them takes."""

    def __init__(self, mib: int, clock: KernelClock) -> None:
        import torch

        from pycoll import _cuda

        self._torch, self._cuda, self._clock, self._has_targets = torch, _cuda, clock, mib == TARGET_MIB
        self.x, self.out, self.residual = (torch.randn(size(mib << 20) // 4, device="cuda") for _ in range(3))
        self._milliseconds: dict[str, float] = {}
        self._copy = clock.copy_gbs(self.out.data_ptr(), self.x.data_ptr(), self.x.nbytes)
        say(Figure(f"{in_words(self.x.nbytes)}, copy", self._copy, "GB/s"))

    def run(self, case: str) -> None:
        if case == "reduce":
            for dtype, name in (self._torch.float32, "f32"), (self._torch.bfloat16, "bf16"):
                for sources in 2, 8:
                    self._reduce(sources, dtype, name)
        elif case == "torch.topk":
            self._beside_topk()
        elif case == "compiled":
            self._beside_compiled()
        else:
            self._codec(case, CODECS[case])
            if case in ALL_REDUCED:
                for dtype in self._torch.float32, self._torch.bfloat16:
                    self._allreduce(case, CODECS[case], dtype)

    def _measure(self, what: str, nbytes: float, call: Callable[[], Any], x: Any = None, target: str = "") -> None:
        """nbytes: what must be read and written. x: the input, which is drawn anew for each call."""
        self._milliseconds[what] = self._clock.milliseconds(call, None if x is None else x.normal_)
        gbs, target = nbytes / self._milliseconds[what] / 1e6, target or TARGETS.get(what, "")
        say(Figure(self._named(what), gbs, "GB/s", gbs / self._copy, "copy", target * self._has_targets))

    def _named(self, what: str) -> str:
        return f"{in_words(self.x.nbytes)}, {what}"

    def _reduce(self, sources: int, dtype: Any, name: str) -> None:
        """The sources are parts of x, so that many need no more memory."""
        parts = self.x.view(dtype).normal_().view(sources, -1)
        count = parts.shape[1]
        out = self.out.view(dtype)[:count]
        call = partial(self._cuda.reduce_all, out.data_ptr(), [part.data_ptr() for part in parts], count, name)
        call()
        last = slice(-CHECKED_BYTES // (sources * parts.itemsize), None)
        if not out[last].cpu().equal(sum(parts[:, last].cpu().float()).to(dtype)):
            raise WrongResult(f"the sum of {sources} arrays of {name} is not the CPU's")
        self._measure(f"sum of {sources} arrays of {name}", (sources + 1) * out.nbytes, call, target="reduce")

    def _codec(self, name: str, codec: Any) -> None:
        x, out, residual = self.x.normal_(), self.out, self.residual.normal_()
        self._check_bits(codec)
        wire = x.new_empty(codec.core.most_bytes(len(x)), dtype=self._torch.uint8)
        given = x + residual
        written = encode(x, codec, residual=residual, wire=wire)
        self._check_sum(given, decode(written, out=out))
        touched = RATIO if name == "random-k" else 1
        self._measure(f"{name} decode", x.nbytes + len(written), partial(self._cuda.decode_into, out, written))
        added = 2 * x.nbytes * (RATIO if codec.is_sparse else 1) + len(written)
        self._measure(f"{name} decode and add", added, partial(self._cuda.decode_add, out, written))
        call = partial(self._cuda.encode, codec.core, x, wire)
        self._measure(f"{name} encode", touched * x.nbytes + len(written), call, x)
        residual.zero_()
        for _ in range(SETTLING_STEPS * codec.is_sparse):
            x.normal_()
            call(residual)
        self._measure(f"{name} encode with a residual", 3 * x.nbytes + len(written), partial(call, residual), x)

    def _check_bits(self, codec: Any) -> None:
        x, residual = (each[: CHECKED_BYTES // 4] for each in (self.x, self.residual))
        on_cpu, left_on_cpu = x.cpu().numpy(), residual.cpu().numpy()
        wire, wanted = encode(x, codec, residual=residual), encode(on_cpu, codec, residual=left_on_cpu)
        pairs = {"wire": (wire, wanted), "residual": (residual, left_on_cpu), "result": (decode(wire), decode(wanted))}
        for what, (ours, theirs) in pairs.items():
            if ours.cpu().numpy().tobytes() != theirs.tobytes():
                raise WrongResult(f"its {what} is not the CPU's")

    def _check_sum(self, given: Any, result: Any) -> None:
        """given: the input plus the former residual. The bound allows for a few roundings of float32."""
        if not (given - result - self.residual).abs().max() <= 2**-20 * given.abs().max() or not result.any():
            raise WrongResult("its result and its residual do not add up to its input")

    def _allreduce(self, name: str, codec: Any, dtype: Any) -> None:
        comm, (x, out) = pycoll.init(), (each.view(dtype) for each in (self.x, self.out))
        first = x.normal_()[: CHECKED_BYTES // 4]
        on_gpu, on_cpu = (comm.allreduce(each, codec=codec) for each in (first.clone(), first.cpu()))
        if not on_gpu.cpu().equal(on_cpu) or on_gpu.equal(first):
            raise WrongResult(f"its all-reduce of {dtype} is not the CPU's, or does not compress")
        call = partial(comm.allreduce, x, out=out, codec=codec, feedback=pycoll.Feedback())
        what = f"{name} all-reduce of {str(dtype).removeprefix('torch.')} on one rank, with a residual"
        self._measure(what, 2 * x.nbytes + 2 * 4 * len(x), call, x)

    def _beside(self, ours: str, peer: str, milliseconds: float, target: str) -> None:
        """Says a peer's time, if its case of pycoll has been measured."""
        if ours in self._milliseconds:
            share = milliseconds / self._milliseconds[ours]
            say(Figure(self._named(peer), milliseconds, "ms", share, f"the time of {ours}", target))

    def _beside_topk(self) -> None:
        def select(x: Any) -> tuple[Any, Any]:
            indices = x.abs().topk(int(len(x) * RATIO), sorted=False).indices
            return indices, x.gather(0, indices)

        def with_residual() -> None:
            indices, _ = select(self.residual.add_(self.x))
            self.residual.index_fill_(0, indices, 0)

        for how, call in ("", partial(select, self.x)), (" with a residual", with_residual):
            milliseconds = self._clock.milliseconds(call, self.x.normal_)
            for name in "top-k", "exact-top-k":
                self._beside(f"{name} encode{how}", f"torch.topk and gather{how}", milliseconds, "torch.topk")

    def _beside_compiled(self) -> None:
        def int8(x: Any, residual: Any) -> tuple[Any, Any]:
            blocks = (x + residual).view(-1, BLOCK)
            scales = blocks.abs().amax(1, keepdim=True).clamp_min(1e-30) / 127
            levels = (blocks / scales).round()
            residual.copy_((blocks - levels * scales).view(-1))
            return levels.char(), scales

        call = partial(self._torch.compile(int8, dynamic=False, fullgraph=True, disable=TINY), self.x, self.residual)
        given = self.x.normal_() + self.residual.normal_()
        levels, scales = call()
        self._check_sum(given, (levels * scales).view(-1))
        milliseconds = self._clock.milliseconds(call, self.x.normal_)
        self._beside("int8 encode with a residual", "int8 with a residual in torch.compile", milliseconds, "compiled")


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--mib", type=int, nargs="+", default=[TARGET_MIB, 25], help="sizes of the input")
    parser.add_argument("--cases", nargs="+", default=CASES, choices=CASES, help="a peer needs its codec before it")
    parser.add_argument("--tiny", action="store_true", help="smoke test on the CUDA mock")
    options = parser.parse_args()
    os.environ.setdefault("TORCHINDUCTOR_COMPILE_THREADS", "1")  # To start its pool takes longer than two kernels.
    want_torch()
    clock, wrong = KernelClock(), []
    for mib in options.mib[:1] if TINY else options.mib:
        kernels = Kernels(mib, clock)
        for case in options.cases:
            try:
                kernels.run(case)
            except WrongResult as error:
                leave_out(f"{case} at {mib} MiB", str(error))
                wrong.append(f"{case}: {error}")
    if wrong:
        fail("; ".join(wrong))


if __name__ == "__main__":
    main()
