"""Draws steps that torch builds from collectives, and that return their results. A step's result is r<number>."""

from functools import partial

from .collectives import all_reduce
from .forms import write_call
from .operands import FLOATS, Operands, joined


def functional(draw: Operands) -> None:
    dice, n, group = draw.dice, draw.step.number, draw.step.group
    draw.kinds = [kind.replace("subclass", "tensor") for kind in draw.kinds]  # torch cannot wrap their results.
    rows, *rest = draw.shape(1)
    inputs = [draw.input(rank, (rows * draw.size, *rest)) for rank in draw.ranks]
    op, sizes = repr(draw.op.lower()), dice.pick(None, [rows] * draw.size)

    def blocks(rank):
        return [whole.narrow(rank * rows, rows) for whole in inputs]

    call, reference = dice.pick(
        (f"all_reduce(X, {op}, G)", lambda rank: draw.reduced(inputs)),
        (f"all_reduce_coalesced([X, X], {op}, G)", lambda rank: draw.reduced(inputs)),
        (f"broadcast(X, {draw.root}, G)", lambda rank: inputs[draw.root].values()),
        ("all_gather_single(X, 0, G)", lambda rank: joined(inputs)),
        ("all_gather_single_coalesced([X, X], G)", lambda rank: joined(inputs)),
        (f"reduce_scatter_single(X, {op}, 0, G)", lambda rank: draw.reduced(blocks(rank))),
        (f"reduce_scatter_single_coalesced([X, X], {op}, [0, 0], G)", lambda rank: draw.reduced(blocks(rank))),
        (f"all_to_all_single(X, {sizes}, {sizes}, G)", lambda rank: joined(blocks(rank))),
    )
    draw.step.name = "funcol." + call.split("(")[0]
    for rank, part in enumerate(draw.parts):
        text = call.replace("X", str(inputs[rank])).replace("G", dice.pick(group, f"{group}.group_name"))
        part.start = [f"w{n} = funcol.{text}"]
        use = f"[x.clone() for x in w{n}][1]" if "coalesced" in call else f"w{n}.clone()"
        part.wait = [f"r{n} = {use}"]
        part.reference[f"r{n}"] = partial(reference, rank)


def autograd(draw: Operands) -> None:
    """The backward pass of each of these makes collectives of its own."""
    draw.use(draw.dice.choice(FLOATS))
    draw.layouts, draw.kinds = ["plain", "offset"], ["requires_grad", "parameter"]
    shape, n, peer = (draw.size, *draw.shape()), draw.step.number, draw.members[draw.root]
    calls = [
        "nn.all_reduce(X, group=G)",
        "torch.stack(nn.all_gather(X, G))",
        "nn.reduce_scatter(torch.zeros_like(X[0]), list(X), group=G)",
        "nn.all_to_all_single(torch.zeros_like(X), X, group=G)",
        "funcol.all_reduce(X, 'sum', G)",
        "funcol.all_gather_single_autograd(X, 0, G)",
        "funcol.reduce_scatter_single_autograd(X, 'sum', 0, G)",
        "funcol.all_to_all_single_autograd(X, None, None, G)",
    ]
    if draw.members == list(draw.ranks):  # These mistake ranks of the group for ranks of the world.
        calls += [f"nn.broadcast(X, {peer}, G)", f"torch.stack(nn.gather(X, {peer}, G))"]
        calls += [f"nn.scatter(list(X), {peer}, G)", f"nn.reduce(X, {peer}, group=G).where(torch.tensor(ROOT), 1)"]
        calls += ["torch.stack(nn.all_to_all([torch.zeros_like(x) for x in X], list(X), G))"]
    else:
        calls.remove("torch.stack(nn.all_gather(X, G))")
    call = draw.dice.choice(calls).replace("G", draw.step.group)
    draw.step.traits.add("no modes")
    for rank, part in enumerate(draw.parts):
        x = draw.input(rank, shape)
        part.blocking = [
            f"y{n} = " + call.replace("X", str(x)).replace("ROOT", str(rank == draw.root)),
            f"y{n}.backward(y{n}.detach() + {rank})",
            f"r{n} = y{n}.clone(), {x}.grad.clone()",
        ]


def data_parallel(draw: Operands) -> None:
    """DDP calls the group from C++. Its inputs are multiples of 12, so that their average is exact."""
    n = draw.step.number
    option = draw.dice.pick("gradient_as_bucket_view", "find_unused_parameters", "static_graph", "init_sync")
    draw.step.traits.add("no modes")
    for rank, part in enumerate(draw.parts):
        part.setup = [f"m{n} = torch.nn.Linear(3, 2, bias=False)", f"m{n}.weight.data.fill_({rank + 1})"]
        part.blocking = [
            f"d{n} = torch.nn.parallel.DistributedDataParallel(m{n}, process_group={draw.step.group}, {option}=True)",
            f"for _ in range(2): d{n}(torch.full((3,), {12.0 * rank})).sum().backward()",
            f"r{n} = m{n}.weight, m{n}.weight.grad",
        ]


def callback(draw: Operands) -> None:
    """A future's callback makes the next call and waits for it, as DDP's PowerSGD hook does."""
    draw.layouts, draw.kinds = ["plain", "offset"], ["tensor"]
    draw.step.traits.add("no modes")  # Whether a mode sees the second call depends on which thread makes it.
    n, end = draw.step.number, f"ReduceOp.{draw.op}, {draw.step.group}, async_op=True"
    for part, first, second in zip(draw.parts, all_reduce(draw), all_reduce(draw), strict=True):
        again = f"dist.all_reduce({second['o']}, {end}){draw.dice.pick('', '.get_future()')}.wait()"
        part.start = [f"w{n} = dist.all_reduce({first['o']}, {end}).get_future().then(lambda f: (f.value(), {again}))"]
        part.wait = [f"r{n} = w{n}.wait()"]


def redistribute(draw: Operands) -> None:
    draw.use(draw.dice.choice(FLOATS))
    draw.layouts, draw.kinds = ["plain"], ["tensor"]
    n, shape = draw.step.number, (draw.dice.randint(1, 9), draw.dice.randint(1, 9))
    source, target = draw.dice.pick("Shard(0)", "Shard(1)", "Partial()"), draw.dice.pick("Shard(0)", "Replicate()")
    for rank, part in enumerate(draw.parts):
        part.setup = [f"m{n} = dist.DeviceMesh.from_group({draw.step.group}, 'cpu')"]
        part.blocking = [
            f"d{n} = dtensor.DTensor.from_local({draw.input(rank, shape)}, m{n}, [dtensor.{source}])",
            f"r{n} = d{n}.redistribute(m{n}, [dtensor.{target}]).to_local().clone()",
        ]


def objects(draw: Operands) -> None:
    n, group, peer = draw.step.number, draw.step.group, draw.members[draw.root]
    name = draw.dice.pick("all_gather_object", "gather_object", "broadcast_object_list", "scatter_object_list")
    for rank, part in enumerate(draw.parts):
        own = draw.dice.pick("None", f"{{'rank': {rank}}}", f"'{rank}' * 70000", f"[{rank}.5, b'']")
        arguments = {
            "all_gather_object": f"o{n}, {own}",
            "gather_object": f"{own}, {f'o{n}' if rank == draw.root else None}, {peer}",
            "broadcast_object_list": f"o{n}, {peer}",
            "scatter_object_list": f"o{n}, list(enumerate(o{n})), {peer}",
        }
        part.setup = [f"o{n} = [{own}] * {draw.size}"]
        part.blocking = [f"r{n} = dist.{name}({arguments[name]}, group={group}), o{n}"]


def sparse(draw: Operands) -> None:
    draw.dtype, draw.op = draw.dice.pick("float32", "float64", "int64"), "SUM"
    draw.layouts, draw.kinds = ["plain"], ["tensor"]
    shape, name = tuple(min(length, 40) for length in draw.shape(1)), f"s{draw.step.number}"
    axes = draw.dice.randint(1, len(shape))
    for rank, part in enumerate(draw.parts):
        part.setup = [f"{name} = ({draw.input(rank, shape)} - {draw.dice.randrange(4)}).relu().to_sparse({axes})"]
        if draw.dice.chance(0.3):
            twice = f"{name}.indices().repeat(1, 2), torch.cat([{name}.values()] * 2)"
            part.setup.append(f"{name} = torch.sparse_coo_tensor({twice}, {shape}, check_invariants=True)")
        write_call(draw, rank, "all_reduce", o=_Name(name))
        part.after = [f"note('{name}', lambda: ({name}, {name}.is_coalesced(), {name}._nnz()))"]


class _Name(str):
    """It has no quotes when it is printed in a list."""

    __repr__ = str.__str__


def monitored_barrier(draw: Operands) -> None:
    """Gloo makes it of messages, whose tags count the group's collectives and can thus be those of other steps."""
    call = f"{draw.step.group}.monitored_barrier(LONG, wait_all_ranks={draw.dice.chance(0.5)})"
    if "switch" in draw.step.traits and draw.dice.chance(0.7):  # torch's function takes only the name "gloo".
        call = f"dist.monitored_barrier({draw.step.group}, {draw.dice.pick('LONG', None)})"
    for part in draw.parts:
        part.blocking = [f"r{draw.step.number} = {call}"]


def new_group(draw: Operands) -> None:
    members = draw.dice.sample(draw.ranks, draw.dice.randint(1, draw.size))
    n, ordered = draw.step.number, draw.dice.chance(0.5)
    for rank, part in enumerate(draw.parts):
        part.blocking = [
            f"g{n} = dist.new_group({members}, sort_ranks={ordered})",
            f"dist.all_gather_object(o{n} := [None] * {len(members)}, {rank}, g{n})",
            f"r{n} = o{n}, dist.get_rank(g{n}), dist.get_world_size(g{n})",
            "dist.barrier()",
            f"dist.destroy_process_group(g{n})",
        ]
