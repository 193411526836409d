"""Draws point-to-point steps."""

from .collectives import retyped
from .forms import write_call
from .operands import Operands


def _own_tag(draw: Operands) -> int:
    """No other step uses it, so that a receive from any source has only one possible outcome."""
    return 100 + draw.step.number


def _pair(draw: Operands, tag: int) -> list[int]:
    pair, step = draw.dice.sample(draw.ranks, 2), draw.step
    step.parts = {draw.members[rank]: draw.parts[rank] for rank in pair}
    step.queue, step.needs_wait = (step.group, tag), True
    return pair


def _not_empty(shape: tuple[int, ...]) -> tuple[int, ...]:
    """Gloo refuses an empty receive from any source."""
    return tuple(max(length, 1) for length in shape)


def message(draw: Operands) -> None:
    draw.contiguous()
    any_source, longer = draw.dice.chance(0.25), draw.dice.chance(0.08)
    tag = _own_tag(draw) if any_source else draw.dice.pick(0, 0, 0, 1, 7, 1 << 16, 2**31 - 1)
    sender, receiver = _pair(draw, tag)
    shape = draw.shape(int(longer))
    shape = _not_empty(shape) if any_source else shape
    source = draw.input(sender, shape)
    target = draw.output(receiver, (shape[0] + draw.dice.pick(1, shape[0]), *shape[1:]) if longer else shape)
    (target.narrow(0, shape[0]) if longer else target).expect(source.values)
    write_call(draw, sender, "send", i=source, root=receiver, tag=tag)
    write_call(draw, receiver, "recv_any" if any_source else "recv", o=retyped(draw, target), root=sender, tag=tag)


def fan_in(draw: Operands) -> None:
    """One rank receives from all others in whatever order, and sorts what came by its source."""
    draw.layouts, draw.kinds = ["plain", "offset"], ["tensor"]
    shape, step, tag = _not_empty(draw.shape()), draw.step, _own_tag(draw)
    step.queue, step.needs_wait = (step.group, tag), True
    for rank in draw.ranks:
        if rank != draw.root:
            write_call(draw, rank, "send", i=draw.input(rank, shape), tag=tag)
    buffers = f"torch.zeros({(draw.size - 1, *shape)}, dtype=torch.{draw.dtype}, device='cpu')"
    received = f"(dist.recv(x, None, {step.group}, {tag}), x) for x in {buffers}"
    draw.parts[draw.root].blocking = [f"r{step.number} = sorted({received})"]


def batch(draw: Operands) -> None:
    draw.contiguous()
    dice, step, tag = draw.dice, draw.step, draw.dice.pick(0, 0, 7)
    ring = [(rank, (rank + 1) % draw.size) for rank in draw.ranks]
    operations = [[] for _ in draw.ranks]
    for sender, receiver in ring + [dice.sample(draw.ranks, 2) for _ in range(dice.randrange(3))]:
        shape = draw.shape()
        source, target = draw.input(sender, shape), draw.output(receiver, shape)
        target.expect(source.values)
        for rank, call, tensor, peer in (sender, "isend", source, receiver), (receiver, "irecv", target, sender):
            operations[rank].append(f"dist.P2POp(dist.{call}, {tensor}, {draw.members[peer]}, {step.group}, {tag})")
    step.queue = (step.group, tag)
    for part, own in zip(draw.parts, operations, strict=True):
        part.start = [f"w{step.number} = dist.batch_isend_irecv([{', '.join(own)}])"]
        part.wait = [f"r{step.number} = [work.wait() for work in w{step.number}{dice.pick('', '[::-1]')}]"]


def object_message(draw: Operands) -> None:
    sender, receiver = _pair(draw, 0)
    n, end = draw.step.number, f"{draw.step.group}, use_batch={draw.dice.chance(0.3)}"
    objects = f"[{{'from': {sender}}}, 'x' * {draw.dice.pick(0, 9, 70000)}]"
    draw.parts[sender].blocking = [f"r{n} = dist.send_object_list({objects}, {draw.members[receiver]}, {end})"]
    draw.parts[receiver].blocking = [
        f"r{n} = dist.recv_object_list(o{n} := [0, 0], {draw.members[sender]}, {end}), o{n}"
    ]
