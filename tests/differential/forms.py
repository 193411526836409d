"""Every way to write each call: torch.distributed's function, the group's overloads, and the operator.

A form is the callee and its arguments, separated by spaces. `a|b` are two names for the callee, and arguments after `*`
are passed by keyword. {i} and {o} are the input and the output, and {I} and {O} are lists that hold them. {root} is a
rank of the group, and {peer} is the same rank in the world.
"""

from .operands import Dice, Operands

_END = "group={g} async_op={a}"
_BOXED = "process_group={g}.boxed()"
_REDUCING = _BOXED + " reduce_op=torch.classes.c10d.ReduceOp()"
_SPLITS = "output={o} input={i} output_split_sizes={o_sizes} input_split_sizes={i_sizes}"
_SCATTERED = "opts=options('ReduceScatter',reduceOp={op})"

FORMS = {
    "all_reduce": [
        "dist.all_reduce tensor={o} op={op} " + _END,
        "{g}.allreduce tensors={O} opts=options('Allreduce',reduceOp={op})",
        "{g}.allreduce tensors={O} op={op} timeout={t}",
        "{g}.allreduce tensor={o} op={op} timeout={t}",
        "c10d.allreduce_ tensors={O} " + _REDUCING + " sparse_indices=None",
    ],
    "all_reduce_several": ["{g}.allreduce tensors={o} op={op}"],
    "all_reduce_coalesced": [
        "dist.all_reduce_coalesced tensors=list({o}) op={op} " + _END,
        "{g}.allreduce_coalesced tensors={o} opts=options('AllreduceCoalesced',reduceOp={op})",
        "c10d.allreduce_coalesced_ tensors={o} " + _REDUCING,
    ],
    "broadcast": [
        "dist.broadcast tensor={o} src={peer} " + _END,
        "dist.broadcast tensor={o} * group_src={root} " + _END,
        "{g}.broadcast tensors={O} opts=options('Broadcast',rootRank={root})",
        "{g}.broadcast tensor={o} root={root} timeout={t}",
        "c10d.broadcast_ tensors={O} " + _BOXED + " root_rank={root} root_tensor=0",
    ],
    "broadcast_several": ["{g}.broadcast tensors={o} opts=options('Broadcast',rootRank={root},rootTensor={index})"],
    "reduce": [
        "dist.reduce tensor={o} dst={peer} op={op} " + _END,
        "dist.reduce tensor={o} * group_dst={root} op={op} " + _END,
        "{g}.reduce tensors={O} opts=options('Reduce',rootRank={root},reduceOp={op})",
        "{g}.reduce tensor={o} root={root} op={op} timeout={t}",
        "c10d.reduce_ tensors={O} " + _REDUCING + " root_rank={root} root_tensor=0",
    ],
    "all_gather": [
        "dist.all_gather tensor_list=list({o}) tensor={i} " + _END,
        "{g}.allgather output_tensors={O} input_tensors={I} opts=options('Allgather')",
        "{g}.allgather output_tensors={o} input_tensor={i} timeout={t}",
        "c10d.allgather_ output_tensors={O} input_tensors={I} " + _BOXED,
    ],
    "all_gather_several": ["{g}.allgather output_tensors={o} input_tensors={i}"],
    "all_gather_coalesced": [
        "dist.all_gather_coalesced output_tensor_lists=list({o}) input_tensor_list=list({i}) " + _END,
        "{g}.allgather_coalesced output_lists={o} input_list={i} opts=options('Allgather')",
        "c10d.allgather_coalesced_ output_lists={o} input_list={i} " + _BOXED,
    ],
    "all_gather_single": [
        "dist.all_gather_single|all_gather_into_tensor|_all_gather_base output_tensor={o} input_tensor={i} " + _END,
        "{g}.all_gather_single|_allgather_base output={o} input={i} opts=options('Allgather')",
        "c10d._allgather_base_ output_tensor={o} input_tensor={i} " + _BOXED,
    ],
    "all_gather_single_coalesced": [
        "{g}.all_gather_single_coalesced|allgather_into_tensor_coalesced outputs={o} inputs={i}",
        "c10d.allgather_into_tensor_coalesced_ outputs={o} inputs={i} " + _BOXED,
    ],
    "gather": [
        "dist.gather tensor={i} gather_list=list({o}) dst={peer} " + _END,
        "dist.gather tensor={i} gather_list=list({o}) * group_dst={root} " + _END,
        "{g}.gather output_tensors={O} input_tensors={I} opts=options('Gather',rootRank={root})",
        "{g}.gather output_tensors={o} input_tensor={i} root={root} timeout={t}",
        "c10d.gather_ output_tensors={O} input_tensors={I} " + _BOXED + " root_rank={root}",
    ],
    "scatter": [
        "dist.scatter tensor={o} scatter_list=list({i}) src={peer} " + _END,
        "dist.scatter tensor={o} scatter_list=list({i}) * group_src={root} " + _END,
        "{g}.scatter output_tensors={O} input_tensors={I} opts=options('Scatter',rootRank={root})",
        "{g}.scatter output_tensor={o} input_tensors={i} root={root} timeout={t}",
        "c10d.scatter_ output_tensors={O} input_tensors={I} " + _BOXED + " root_rank={root}",
    ],
    "reduce_scatter": [
        "dist.reduce_scatter output={o} input_list=list({i}) op={op} " + _END,
        "{g}.reduce_scatter output_tensors={O} input_tensors={I} " + _SCATTERED,
        "{g}.reduce_scatter output={o} input={i} op={op} timeout={t}",
        "c10d.reduce_scatter_ output_tensors={O} input_tensors={I} " + _REDUCING,
    ],
    "reduce_scatter_single": [
        "dist.reduce_scatter_single|reduce_scatter_tensor|_reduce_scatter_base output={o} input={i} op={op} " + _END,
        "{g}.reduce_scatter_single|_reduce_scatter_base outputTensor={o} inputTensor={i} " + _SCATTERED,
        "c10d._reduce_scatter_base_ output_tensor={o} input_tensor={i} " + _REDUCING,
    ],
    "reduce_scatter_single_coalesced": [
        "{g}.reduce_scatter_single_coalesced|reduce_scatter_tensor_coalesced outputs={o} inputs={i} " + _SCATTERED,
        "c10d.reduce_scatter_tensor_coalesced_ outputs={o} inputs={i} " + _REDUCING,
    ],
    "all_to_all": [
        "dist.all_to_all output_tensor_list=list({o}) input_tensor_list=list({i}) " + _END,
        "{g}.alltoall output_tensors={o} input_tensors={i} opts=options('AllToAll')",
        "c10d.alltoall_ output_tensors={o} input_tensors={i} " + _BOXED,
    ],
    "all_to_all_single": [
        "dist.all_to_all_single " + _SPLITS + " " + _END,
        "{g}.all_to_all_single|alltoall_base " + _SPLITS + " opts=options('AllToAll')",
        "{g}.all_to_all_single|alltoall_base " + _SPLITS + " timeout={t}",
        "c10d.alltoall_base_ {o} {i} {g}.boxed() list({o_sizes}) list({i_sizes})",
    ],
    "barrier": [
        "dist.barrier " + _END + " * timeout={t}",
        "{g}.barrier opts=options('Barrier')",
        "{g}.barrier timeout={t}",
        "c10d.barrier tensor=torch.empty(1,device='cpu') " + _BOXED + " device_ids=[]",
    ],
    "send": [
        "dist.{prefix}send tensor={i} dst={peer} group={g} tag={tag}",
        "dist.{prefix}send tensor={i} * group_dst={root} group={g} tag={tag}",
        "{g}.send tensors={I} dstRank={root} tag={tag}",
        "c10d.send tensors={I} " + _BOXED + " dst={root} tag={tag}",
    ],
    "recv": [
        "dist.{prefix}recv tensor={o} src={peer} group={g} tag={tag}",
        "dist.{prefix}recv tensor={o} * group_src={root} group={g} tag={tag}",
        "{g}.recv tensors={O} srcRank={root} tag={tag}",
        "c10d.recv_ tensors={O} " + _BOXED + " src={root} tag={tag}",
    ],
    "recv_any": [
        "dist.{prefix}recv tensor={o} src=None group={g} tag={tag}",
        "{g}.recv_anysource {O} {tag}",
        "c10d.recv_any_source_ tensors={O} " + _BOXED + " tag={tag}",
    ],
}
_DEFAULTS = {"op=ReduceOp.SUM", "group=world", "async_op=False", "timeout=None", "src=None"}
_DEFAULTS |= {f"opts=options('{name}')" for name in ("Allgather", "AllToAll", "Barrier")}


def _spell(dice: Dice, form: str, fields: dict) -> str:
    callee, *arguments = (word.format_map(fields) for word in form.split())
    owner, names = callee.split(".")
    positional, words = dice.pick(0, 1, 2, 2, 9, 9), []
    for index, argument in enumerate(arguments):
        if argument == "*" or (argument in _DEFAULTS and dice.chance(0.7)):
            positional = 0
        else:
            words.append(argument.split("=", 1)[-1] if index < positional else argument)
    call = f"{owner}.{dice.choice(names.split('|'))}({', '.join(words)})"
    return f"unbox({call})" if owner == "c10d" else call


def write_call(draw: Operands, rank: int, name: str, **fields) -> None:
    """Gives a rank one of the call's forms. The ranks of a step need not have the same one."""
    dice, step, part = draw.dice, draw.step, draw.parts[rank]
    # Only the functions turn complex tensors into real ones, and only they can be compiled.
    function = "complex" in draw.dtype or "traced" in step.traits or dice.chance(0.3)
    # Python can box no reduction for an operator but the default one.
    forms = [form for form in FORMS[name] if draw.op == "SUM" or _REDUCING not in form]
    forms = [form for form in forms if not ("lazy" in step.traits and form.startswith("c10d."))]
    form = forms[0] if function else dice.choice(forms)
    sequence = dice.pick(list, list, tuple)
    for key in {"i", "o"} & set(fields):
        value = fields[key] = sequence(fields[key]) if isinstance(fields[key], list) else fields[key]
        fields[key.upper()] = sequence([value] if value else [])
    root = fields.setdefault("root", draw.root)
    fields |= {"g": step.group, "peer": draw.members[root] if root in draw.ranks else root, "op": f"ReduceOp.{draw.op}"}
    fields["t"] = dice.pick("None", "None", "LONG")
    part.calls_operator = form.startswith("c10d.")
    part.start = [f"w{step.number} = {_spell(dice, form, fields | {'a': True, 'prefix': 'i'})}"]
    if form.startswith("dist."):
        if name.endswith("_coalesced"):  # These functions return a future in place of a Work.
            part.wait = [f"v{step.number} = w{step.number}.wait()", f"r{step.number} = None"]
        part.blocking = [f"r{step.number} = {_spell(dice, form, fields | {'a': False, 'prefix': ''})}"]
