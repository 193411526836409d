"""pycoll's lossless coder beside zstd, LZ4 and Blosc, on gradients of pretrained models and one core.

    .venv/bin/python bench/run.py lossless_coders --json out/lossless-coders.json

It needs Debian's libzstd-dev, liblz4-dev and libblosc-dev, and downloads the models. Coders take turns on a sample of
256 KiB chunks, and every chunk is checked. Speeds are medians in GB/s of CPU time, with the shuffle.

JSON: {"schema": "pycoll-lossless-coders/1", "environment", "settings", "results": [{"model", "data", "coder", "ratio",
"compress", "decompress"}]}
"""

import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from harness import BENCH
from harness.command import parser_with_json, say
from harness.document import save, settings_of
from harness.gradients import KINDS, gradient, sample
from harness.pretrained import MODELS
from harness.targets import Targets

from pycoll import _core


def main() -> None:
    parser = parser_with_json(__doc__)
    parser.add_argument("--models", nargs="+", choices=MODELS, default=list(MODELS), help="whose gradients to use")
    parser.add_argument("--stride", type=int, default=5, help="use one chunk in so many")
    parser.add_argument("--rounds", type=int, default=5, help="turns of each coder")
    args = parser.parse_args()
    targets, results = Targets(), []
    with tempfile.TemporaryDirectory() as folder:
        program = build(Path(folder))
        for model in args.models:
            for name, data in inputs(model, args.stride):
                say(f"{model}, {name}")
                own, zstd, *_ = rows = measure(program, data, args.rounds)
                targets.check("size relative to zstd", zstd["ratio"] / own["ratio"], most=1.03)
                for way in ("compress", "decompress"):
                    targets.check(f"times as fast as zstd to {way}", own[way] / zstd[way], least=2)
                results += [{"model": model, "data": name, **row} for row in rows]
    save(args.json, "pycoll-lossless-coders/1", settings=settings_of(args), results=results)
    targets.exit()


def build(folder: Path) -> Path:
    """Links with the installed core, so that the code that ships is measured."""
    core, program = Path(_core.__file__).parent, folder / "lossless_coders"
    source = [f"-I{BENCH.parent / 'csrc'}", str(BENCH / "native/lossless_coders.cc")]
    libraries = [f"-L{core}", f"-Wl,-rpath,{core}", "-lpycoll", "-lzstd", "-llz4", "-lblosc"]
    subprocess.run(["c++", "-std=c++20", "-O2", *source, *libraries, "-o", program], check=True, timeout=600)
    return program


def inputs(model: str, stride: int) -> Iterator[tuple[str, torch.Tensor]]:
    for kind in KINDS:
        yield kind, sample(gradient(model, kind, 0), stride)
    yield "sum of two under autocast", sample(gradient(model, "autocast", 0) + gradient(model, "autocast", 1), stride)


def measure(program: Path, data: torch.Tensor, rounds: int) -> list[dict[str, Any]]:
    path = program.with_name("data")
    data.view(torch.uint8).numpy().tofile(path)
    output = subprocess.check_output([program, path, str(data.itemsize), str(rounds)], text=True, timeout=3600)
    rows = []
    for coder, *figures in (line.split("\t") for line in output.splitlines()):
        ratio, compress, decompress = map(float, figures)
        say(f"  {coder:40} ratio {ratio:.3f}, compress {compress:.2f} GB/s, decompress {decompress:.2f} GB/s")
        rows.append({"coder": coder, "ratio": ratio, "compress": compress, "decompress": decompress})
    return rows
