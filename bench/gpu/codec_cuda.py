"""Measures the CUDA codecs on arrays of 1 MiB, 25 MiB (a bucket of gradients) and 1 GiB, beside copies and torch.topk.

    python bench/run.py codec_cuda [--mib 1,25,1024] [--rounds 20] [--json out.json]

Each row is the median over rounds of one call between two events of the stream, the L2 cache flushed before each.
    needed   bytes an element that must be read and written, whatever the kernels do
    moved    bytes an element that the kernels read and write; a cache may spare the memory some of them
    GB/s     needed bytes by time          of copy   GB/s by those of torch's copy of as many floats, both ways counted
The data are normal. Encoders write whole wires, header and checksum included; decoders check them first, and wait for
what they find. "warm" top-k has had a step of the same array before, "cold" has not; its peer is torch.topk of |x| and
gather, with the residual's update where there is one. Without a device this says so and measures nothing.
"""

import statistics
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any

from harness.command import parser_with_json
from harness.document import write

BLOCK = 256
RATIO = 0.01
FLUSH_BYTES = 512 << 20  # more than any L2


@dataclass
class Row:
    name: str
    count: int
    needed: float
    moved: float
    milliseconds: float
    gbs: float
    of_copy: float


@dataclass
class Case:
    name: str
    needed: float
    moved: float
    call: Callable[[], Any]


class Bench:
    """Arrays of one size on one device, and the clock."""

    def __init__(self, torch: Any, count: int, rounds: int) -> None:
        self.torch, self.count, self.rounds = torch, count, rounds
        self.x, self.residual = (torch.randn(count, device="cuda") for _ in range(2))
        self.flush = torch.empty(FLUSH_BYTES, dtype=torch.uint8, device="cuda")

    def milliseconds(self, call: Callable[[], Any]) -> float:
        call()
        times = []
        for _ in range(self.rounds):
            self.flush.zero_()
            begin, end = (self.torch.cuda.Event(enable_timing=True) for _ in range(2))
            begin.record()
            call()
            end.record()
            end.synchronize()
            times.append(begin.elapsed_time(end))
        return statistics.median(times)

    def cases(self, cuda: Any) -> Iterator[Case]:
        torch, count = self.torch, self.count
        out = torch.empty_like(self.x)
        yield Case("copy", 8, 8, lambda: out.copy_(self.x))
        for name, codec in codecs().items():
            core = codec.core
            wire = torch.empty(core.most_bytes(count), dtype=torch.uint8, device="cuda")
            cuda.encode(core, self.x, wire)
            payload = core.most_bytes(count) / count
            sparse = name.startswith(("near top-k", "random k"))
            reads = RATIO if name == "random k" else 1  # elements that must be looked at
            adds = RATIO if sparse or name == "tiles" else 1
            # Entries on their way to a sparse payload, which is read again for its checksum.
            detour = (16 if name == "random k" else 32) * RATIO + payload if sparse else 0
            encode, needed = partial(cuda.encode, core, self.x, wire), 4 * reads + payload
            yield Case(f"{name} encode", needed, needed + detour, encode)
            fed = partial(encode, residual=self.residual)
            yield Case(f"{name} encode, residual", 12 + payload, 12 + payload + detour, fed)
            # Decoders read a payload twice: nothing is written before its checksum is right.
            into, add = (partial(decode, out, wire) for decode in (cuda.decode_into, cuda.decode_add))
            yield Case(f"{name} decode", 4 + payload, 4 + 2 * payload, into)
            yield Case(f"{name} decode, add", 8 * adds + payload, 8 * adds + 2 * payload, add)
        k = int(count * RATIO)
        index = torch.empty(k, dtype=torch.int32, device="cuda")
        value = torch.empty(k, device="cuda")
        kept = torch.zeros(3, 2, dtype=torch.int32, device="cuda")
        cold, warm, fed = (partial(cuda.select_topk, self.x, k, index, value, each) for each in kept)

        def from_nothing() -> None:
            kept[0].zero_()
            cold()

        entries = 8 * RATIO  # written once as candidates, read, and written again
        yield Case("top-k cold", 4 + entries, 4 + 3 * entries, from_nothing)
        yield Case("top-k warm", 4 + entries, 4 + 3 * entries, warm)
        yield Case("top-k warm, residual", 12 + entries, 12 + 3 * entries, partial(fed, residual=self.residual))
        # What torch moves is not known.
        yield Case("torch.topk, gather", 4 + entries, 0, lambda: self.x[torch.topk(self.x.abs(), k).indices])
        yield Case("torch.topk, residual", 12 + entries, 0, self.torch_with_residual)

    def torch_with_residual(self) -> None:
        self.residual += self.x
        chosen = self.torch.topk(self.residual.abs(), int(self.count * RATIO)).indices
        self.residual[chosen].clone()
        self.residual[chosen] = 0


def codecs() -> dict[str, Any]:
    """By the names of the rows."""
    from pycoll import Cast, Chain, Elias, Fp8, Int2, Int4, Int8, RandomK, Sign, TileTopK, TopK

    return {
        "bf16": Cast(),
        "int8": Int8(BLOCK),
        "int4": Int4(BLOCK),
        "int2": Int2(BLOCK),
        "elias:2": Elias(2),
        "e4m3": Fp8("e4m3", BLOCK),
        "e5m2": Fp8("e5m2", BLOCK),
        "sign": Sign(BLOCK),
        "near top-k": TopK(RATIO),
        "near top-k int8": Chain(TopK(RATIO), Int8()),
        "tiles": TileTopK(RATIO),
        "random k": RandomK(RATIO),
    }


def why_not() -> str | None:
    """What is missing to measure, or None."""
    try:
        import torch

        from pycoll import _cuda  # noqa: F401
    except ImportError as error:
        return str(error)
    return None if torch.cuda.is_available() else "torch sees none"


def measure(bench: Bench, cuda: Any) -> Iterator[Row]:
    """The first row is the copy."""
    copy = 0.0
    for case in bench.cases(cuda):
        milliseconds = bench.milliseconds(case.call)
        gbs = case.needed * bench.count / milliseconds / 1e6
        copy = copy or gbs
        yield Row(case.name, bench.count, case.needed, case.moved, milliseconds, gbs, gbs / copy)


def main() -> int:
    parser = parser_with_json(__doc__)
    parser.add_argument("--mib", default="1,25,1024", help="sizes of the array, in MiB of float32")
    parser.add_argument("--rounds", type=int, default=20, help="number of timed rounds")
    options = parser.parse_args()
    if missing := why_not():
        print(f"no CUDA device: unmeasured ({missing})")
        return 0
    import torch

    from pycoll import _cuda

    rows: list[Row] = []
    for mib in map(int, options.mib.split(",")):
        bench = Bench(torch, mib << 18, options.rounds)
        print(f"\n{torch.cuda.get_device_name()}, {mib} MiB, {bench.count} elements")
        print(f"{'':33}{'needed':>8}{'moved':>8}{'ms':>10}{'GB/s':>10}{'of copy':>9}")
        for row in measure(bench, _cuda):
            rows.append(row)
            moved = f"{row.moved:8.2f}" if row.moved else f"{'?':>8}"
            print(
                f"{row.name:33}{row.needed:8.2f}{moved}{row.milliseconds:10.3f}{row.gbs:10.0f}{row.of_copy:9.2f}",
                flush=True,
            )
    if options.json:
        report = {
            "schema": "pycoll-codec-cuda/2",
            "environment": {
                "device": torch.cuda.get_device_name(),
                "torch": torch.__version__,
                "cuda_runtime": _cuda.RUNTIME_VERSION,
                "time": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
            },
            "settings": {"rounds": options.rounds, "block": BLOCK, "ratio": RATIO},
            "results": [asdict(row) for row in rows],
        }
        write(options.json, report)
    return 0
