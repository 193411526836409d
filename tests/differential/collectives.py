"""Draws the collectives that work in place. Each function returns every rank's arguments and states the reference."""

from functools import partial

from .forms import write_call
from .operands import Operands, joined
from .program import block


def all_reduce(draw: Operands) -> list[dict]:
    shape = draw.shape()
    tensors = [draw.output(rank, shape) for rank in draw.ranks]
    for tensor in tensors:
        tensor.expect(draw.reduced, tensors)
    return [{"o": tensor} for tensor in tensors]


def all_reduce_several(draw: Operands) -> list[dict]:
    shape = draw.shape()
    draw.op = "SUM" if draw.op in ("PRODUCT", "AVG") else draw.op  # A product of eight values is not exact.
    lists = [[draw.output(rank, shape) for _ in range(2)] for rank in draw.ranks]
    tensors = [tensor for own in lists for tensor in own]
    for tensor in tensors:
        tensor.expect(draw.reduced, tensors)
    return [{"o": own} for own in lists]


def reduce(draw: Operands) -> list[dict]:
    shape = draw.shape()
    tensors = [draw.output(rank, shape) for rank in draw.ranks]
    tensors[draw.root].expect(draw.reduced, tensors)
    draw.step.traits.add("reduce")
    return [{"o": tensor} for tensor in tensors]


def broadcast(draw: Operands) -> list[dict]:
    shape = draw.shape()
    tensors = [draw.output(rank, shape) for rank in draw.ranks]
    for tensor in tensors:
        tensor.expect(tensors[draw.root].values)
    return [{"o": retyped(draw, tensor)} for tensor in tensors]


def retyped(draw: Operands, tensor):
    """Now and then, the same bytes under another type. Gloo moves bytes, and does not compare types."""
    spec = tensor.part.tensors[tensor.name]
    probability = 0.15 if "switch" in draw.step.traits else 0.04 * draw.alone
    if spec.shape and all(spec.shape) and spec[3:] == ("plain", "tensor") and draw.dice.chance(probability):
        draw.step.traits.add("retyped")
        tensor.part.setup.append(f"{tensor} = {tensor}.view(torch.uint8)")
    return tensor


def broadcast_several(draw: Operands) -> list[dict]:
    shape, index = draw.shape(), draw.dice.randrange(2)
    lists = [[draw.output(rank, shape) for _ in range(2)] for rank in draw.ranks]
    for own in lists:
        for tensor in own:
            tensor.expect(lists[draw.root][index].values)
    return [{"o": own, "index": index} for own in lists]


def _copies(draw: Operands, rank: int, sources: list, shape: tuple) -> list:
    outputs = [draw.output(rank, shape) for _ in sources]
    for output, source in zip(outputs, sources, strict=True):
        output.expect(source.values)
    return outputs


def _aliasing(draw: Operands) -> bool:
    return draw.dice.chance(0.15)


def _gathered(draw: Operands, receivers) -> list[dict]:
    shape, aliasing = draw.shape(), _aliasing(draw)
    outputs = [[draw.output(rank, shape) for _ in draw.ranks if rank in receivers] for rank in draw.ranks]
    inputs = [own[rank] if own and aliasing else draw.input(rank, shape) for rank, own in enumerate(outputs)]
    for own in outputs:
        for output, source in zip(own, inputs, strict=False):
            output.expect(source.values)
    return [{"i": i, "o": o} for i, o in zip(inputs, outputs, strict=True)]


def all_gather(draw: Operands) -> list[dict]:
    return _gathered(draw, draw.ranks)


def gather(draw: Operands) -> list[dict]:
    return _gathered(draw, [draw.root])


def all_gather_several(draw: Operands) -> list[dict]:
    shape = draw.shape()
    inputs = [[draw.input(rank, shape) for _ in range(2)] for rank in draw.ranks]
    sources = [tensor for own in inputs for tensor in own]
    return [{"i": own, "o": [_copies(draw, rank, sources, shape) for _ in own]} for rank, own in enumerate(inputs)]


def all_gather_coalesced(draw: Operands) -> list[dict]:
    return [own | {"o": list(map(list, zip(*own["o"], strict=True)))} for own in _coalesced(all_gather, draw)]


def _block_of(draw: Operands, whole, rank: int, rows: int):
    """A rank's own block, as FSDP passes it, or sometimes the first."""
    return whole.narrow(rows * draw.dice.pick(rank, rank, 0), rows)


def all_gather_single(draw: Operands) -> list[dict]:
    rows, *rest = shape = draw.shape(1)
    aliasing = _aliasing(draw)
    stacked = draw.alone and not aliasing and draw.dice.chance(0.1)
    outputs = [draw.output(rank, (draw.size, *shape) if stacked else (draw.size * rows, *rest)) for rank in draw.ranks]
    inputs = [_block_of(draw, outputs[r], r, rows) if aliasing else draw.input(r, shape) for r in draw.ranks]
    for output in outputs:
        output.expect(joined, inputs)
    return [{"i": i, "o": o} for i, o in zip(inputs, outputs, strict=True)]


def scatter(draw: Operands) -> list[dict]:
    draw.kinds = draw.kinds[:1]  # The dispatcher misses wrappers that are only in a nested list, and Gloo crashes.
    shape, aliasing = draw.shape(), _aliasing(draw)
    inputs = [(draw.output if aliasing else draw.input)(draw.root, shape) for _ in draw.ranks]
    outputs = [
        inputs[r] if aliasing and r == draw.root else _copies(draw, r, [inputs[r]], shape)[0] for r in draw.ranks
    ]
    return [{"i": inputs if rank == draw.root else [], "o": outputs[rank]} for rank in draw.ranks]


def reduce_scatter(draw: Operands) -> list[dict]:
    shapes = [draw.shape() for _ in draw.ranks] if draw.dice.chance(0.2) else [draw.shape()] * draw.size
    aliasing = _aliasing(draw)
    inputs = [[(draw.output if aliasing else draw.input)(rank, shape) for shape in shapes] for rank in draw.ranks]
    outputs = [inputs[rank][rank] if aliasing else draw.output(rank, shapes[rank]) for rank in draw.ranks]
    for rank, output in enumerate(outputs):
        output.expect(draw.reduced, [own[rank] for own in inputs])
    draw.step.needs_wait = True
    return [{"i": i, "o": o} for i, o in zip(inputs, outputs, strict=True)]


def reduce_scatter_single(draw: Operands) -> list[dict]:
    rows, *rest = shape = draw.shape(1)
    aliasing = _aliasing(draw)
    inputs = [(draw.output if aliasing else draw.input)(rank, (draw.size * rows, *rest)) for rank in draw.ranks]
    outputs = [_block_of(draw, inputs[r], r, rows) if aliasing else draw.output(r, shape) for r in draw.ranks]
    for rank, output in enumerate(outputs):
        output.expect(draw.reduced, [whole.narrow(rank * rows, rows) for whole in inputs])
    draw.step.needs_wait = True
    return [{"i": i, "o": o} for i, o in zip(inputs, outputs, strict=True)]


def all_to_all(draw: Operands) -> list[dict]:
    shape = draw.shape()
    inputs = [[draw.input(rank, shape) for _ in draw.ranks] for rank in draw.ranks]
    return [{"i": inputs[rank], "o": _copies(draw, rank, [own[rank] for own in inputs], shape)} for rank in draw.ranks]


def all_to_all_single(draw: Operands) -> list[dict]:
    draw.contiguous()
    (rows, *rest), even = draw.shape(1), draw.dice.chance(0.4)
    sent = [[rows if even else draw.dice.randint(0, rows) for _ in draw.ranks] for _ in draw.ranks]
    inputs = [draw.input(rank, (sum(sent[rank]), *rest)) for rank in draw.ranks]
    spellings = ["{}", "{}", "tuple({})", "np.array({})", "list(np.array({}))"]
    implied, arguments = even and draw.dice.chance(0.7), []
    for rank in draw.ranks:
        received = [row[rank] for row in sent]
        output = draw.output(rank, (sum(received), *rest))
        output.expect(joined, [inputs[r].narrow(sum(sent[r][:rank]), received[r]) for r in draw.ranks])
        spell = ("[]" if implied else draw.dice.choice(spellings)).format
        arguments.append({"i": inputs[rank], "o": output, "i_sizes": spell(sent[rank]), "o_sizes": spell(received)})
    return arguments


def barrier(draw: Operands) -> list[dict]:
    return [{} for _ in draw.ranks]


def _coalesced(single, draw: Operands) -> list[dict]:
    calls = [single(draw) for _ in range(draw.dice.randint(1, 3))]
    return [{key: [call[rank][key] for call in calls] for key in calls[0][rank]} for rank in draw.ranks]


_COALESCING = (all_reduce, all_gather_single, reduce_scatter_single)
_COMMON = (*_COALESCING, broadcast, reduce, all_gather, gather, scatter, reduce_scatter, all_to_all_single, barrier)
_RARE = (all_reduce_several, broadcast_several, all_gather_several, all_gather_coalesced, all_to_all)
CALLS = {call.__name__: call for call in _COMMON + _RARE}
CALLS |= {f"{call.__name__}_coalesced": partial(_coalesced, call) for call in _COALESCING}
_WEIGHTS = {name: 3 if call in _COMMON else 1 for name, call in CALLS.items()} | {"all_reduce": 8}


def collective(draw: Operands) -> None:
    name = draw.step.name = draw.dice.weighted(_WEIGHTS)
    for rank, fields in enumerate(CALLS[name](draw)):
        write_call(draw, rank, name, **fields)


def coalescing(draw: Operands) -> None:
    single, step = draw.dice.choice(_COALESCING), draw.step
    calls = [single(draw) for _ in range(draw.dice.randint(1, 3))]
    op = "" if single is all_gather_single else f", ReduceOp.{draw.op}"
    for rank, part in enumerate(draw.parts):
        operands = [", ".join(str(call[rank][key]) for key in "oi" if key in call[rank]) for call in calls]
        lines = [f"dist.{single.__name__}({text}{op}, group={step.group})" for text in operands]
        part.blocking = block(f"with dist._coalescing_manager({step.group})", lines)
        part.start = block(f"with dist._coalescing_manager({step.group}, async_ops=True) as w{step.number}", lines)
        part.wait = [f"w{step.number}.wait()"]


def invalid(draw: Operands) -> None:
    """All ranks make the same mistake, which must raise."""
    draw.use("float32")
    draw.step.traits.add("invalid")
    name = draw.dice.pick("broadcast", "reduce", "all_reduce", "all_gather", "all_gather_single", "all_to_all_single")
    for rank in draw.ranks:
        i, o = draw.input(rank, (5,)), draw.output(rank, (7,))
        draw.op = "BAND" if name == "all_reduce" else "SUM"
        o = [o] * (draw.size + 1) if name == "all_gather" else o
        write_call(draw, rank, name, i=i, o=o, root=7, i_sizes=[1] * draw.size, o_sizes=[1] * draw.size)
