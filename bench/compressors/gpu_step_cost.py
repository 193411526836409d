"""Counts what compression asks of a GPU's host in one step, at the shapes of real models. It needs no GPU.

    .venv/bin/python bench/run.py gpu_step_cost

pycoll's own Python runs on tensors without data, as the last rank of two machines. The process group and the core's
kernels are mocks that count their calls. The host's time is arithmetic, from these counts and a price for each: it was
never measured. DDP's own copies and the optimizer are left out. The exit code is 1 if a target is missed.
"""

from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any, NamedTuple

import torch
from harness.command import parser_of
from harness.targets import Targets

import pycoll.torch
from pycoll.optim.buckets import plan
from pycoll.optim.buckets.compressed import CompressedBucket
from pycoll.training.gradients.compression import Compression
from pycoll.training.gradients.reducer import Reducer

from .gpu_counts import Communicator, Operations, counts, two_machines

MIB = 1 << 20
BUCKET_BYTES = 25 * MIB
# torch.add takes the host of an A100 about 8 us (flagos-ai/Torch-FL, pull request 27). The others are assumptions.
HOST_SECONDS = {"torch kernels": 8e-6, "views": 1e-6, "core kernels": 30e-6, "collectives": 20e-6, "messages": 20e-6}
CODECS = ("int8", "elias:2", "lowrank:0.5")

_GPT2_LAYER = (
    [(768,)] * 2 + [(768, 2304), (2304,), (768, 768)] + [(768,)] * 3 + [(768, 3072), (3072,), (3072, 768), (768,)]
)
_LLAMA_LAYER = [
    (2048,),
    (2048, 2048),
    (512, 2048),
    (512, 2048),
    (2048, 2048),
    (2048,),
    (8192, 2048),
    (8192, 2048),
    (2048, 8192),
]
MODELS: dict[str, Sequence[Any]] = {
    "gpt2": [(50257, 768), (1024, 768), *_GPT2_LAYER * 12, (768,), (768,)],
    "llama-1b": [(128256, 2048), *_LLAMA_LAYER * 16, (2048,)],
}


class Case(NamedTuple):
    """gpus: in each of the two machines."""

    model: str
    front_end: str
    gpus: int
    codec: str


TARGETS = {
    **{Case("gpt2", front_end, 1, "lowrank:0.5"): {"host, ms": 20} for front_end in ("hook", "wrapper")},
    **{Case("llama-1b", front_end, 1, "lowrank:0.5"): {"host, ms": 80} for front_end in ("hook", "wrapper")},
    Case("llama-1b", "hook", 8, "elias:2"): {"host, ms": 40, "between machines": 300, "more memory, MB": 1000},
    Case("llama-1b", "hook", 1, "elias:2"): {"collectives": 200},
}


def hook_step(codec: str, parameters: list[torch.Tensor]) -> Callable[[], object]:
    """The buckets are DDP's from its second step on. It closes one once it is full, and the first at 1 MiB."""
    groups: list[list[torch.Tensor]] = [[]]
    for parameter in reversed(parameters):
        if sum(each.nbytes for each in groups[-1]) >= (BUCKET_BYTES if groups[1:] else MIB):
            groups.append([])
        groups[-1].append(parameter)

    def bucket(index: int, group: list[torch.Tensor]) -> Any:
        buffer, is_last = group[0].new_empty(sum(each.numel() for each in group)), group is groups[-1]
        return SimpleNamespace(
            index=lambda: index, is_last=lambda: is_last, buffer=lambda: buffer, parameters=lambda: group
        )

    buckets, state = [bucket(*each) for each in enumerate(groups)], pycoll.torch.state(codec)
    return lambda: [pycoll.torch.compress_hook(state, each).wait() for each in buckets]


def wrapper_step(codec: str, parameters: list[torch.Tensor]) -> Callable[[], object]:
    how, comm = Compression(codec), Communicator()
    reducer = Reducer(how, comm)  # type: ignore[arg-type]
    named = [(str(i), parameter) for i, parameter in enumerate(parameters) if how.takes(parameter)]
    buckets = [CompressedBucket(comm, members, reducer) for members in plan(named, BUCKET_BYTES)]  # type: ignore[arg-type]
    reducer.overlap.open(comm, parameters[0])  # type: ignore[arg-type]

    def step() -> None:
        reducer.begin_pass()
        for bucket in buckets:
            bucket.waiting = 0
            bucket.launch(reducer)
        for bucket in buckets:
            bucket.finish()
        reducer.end_pass()

    return step


def count(case: Case, dtype: torch.dtype = torch.float32) -> dict[str, float]:
    """The counts of the second step, and the peak memory of both beyond that of the gradients."""
    parameters = [torch.empty(shape, dtype=dtype, device="meta") for shape in MODELS[case.model]]
    with two_machines(case.gpus), Operations() as operations:
        step = (hook_step if case.front_end == "hook" else wrapper_step)(case.codec, parameters)
        step()
        counts.clear()
        step()
    return {
        **{name: counts[name] for name in (*HOST_SECONDS, "between machines", "waits")},
        "host, ms": 1e3 * sum(counts[name] * seconds for name, seconds in HOST_SECONDS.items()),
        "wire, MB": counts["wire"] / 1e6,
        "more memory, MB": (operations.peak - sum(each.nbytes for each in parameters)) / 1e6,
    }


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--dtype", choices=("float32", "bfloat16"), default="float32", help="of the parameters")
    parser.add_argument("--gpus", type=int, default=8, help="in each machine, for the hook's second layout")
    given, targets = parser.parse_args(), Targets()
    layouts = ("hook", 1), ("hook", given.gpus), ("wrapper", 1)
    cases = [Case(model, *layout, codec) for model in MODELS for layout in layouts for codec in CODECS]
    rows = {case: count(case, getattr(torch, given.dtype)) for case in cases}
    head = ["model, front end, layout", "codec", *rows[cases[0]]]
    print(f"| {' | '.join(head)} |\n|{' --- |' * len(head)}")
    for case, row in rows.items():
        cells = " | ".join(f"{each:,.0f}" for each in row.values())
        print(f"| {case.model}, {case.front_end}, 2x{case.gpus} | `{case.codec}` | {cells} |")
    print()
    for case, row in rows.items():
        for name, most in TARGETS.get(case, {}).items():
            targets.check(f"{case.model}, {case.front_end}, 2x{case.gpus}, {case.codec}: {name}", row[name], most=most)
    for codec in CODECS:  # "lowrank" looks for masked weights.
        waits = max(row["waits"] for case, row in rows.items() if case.codec == codec)
        targets.check(f"{codec}: waits of the host in a step", waits, most=0)
    targets.exit()
