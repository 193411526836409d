"""What a script is drawn from. The tables have torch's names, so that they can be compared with its signatures.

A test fails for an argument or method of DDP, Join or fully_shard that is neither drawn nor listed with a reason.
"""

import random
from types import SimpleNamespace

import torch

#: The host of each rank. Three ranks show a division or an order of sums that two or four would hide.
LAYOUTS = {"1x3": (0, 0, 0), "2x1": (0, 1), "2x2": (0, 0, 1, 1)}
CODECS = (*["int8"] * 4, *["auto"] * 4, "elias:2", "elias:2", "elias:3", "elias:1", "int4", "bf16", "fp16", "fp8")
FLAG = (True, False)

# A string, or True for an argument that is no flag, stands for an object that the script makes.
DDP_ARGUMENTS = {
    "dim": (0, 1),
    "broadcast_buffers": FLAG,
    "forward_sync_buffers": FLAG,
    "init_sync": (False,),
    "process_group": (True,),
    "device_mesh": (True,),
    "bucket_cap_mb": (None, 0.01, 1),
    "bucket_cap_mb_list": ([0.01, 0.03],),
    "find_unused_parameters": (True,),
    "check_reduction": (True,),
    "gradient_as_bucket_view": (True,),
    "static_graph": (True,),
    "skip_all_reduce_unused_params": (True,),
    "batched_grad_copy": (True,),
    "lazy_bucket_allocation": (True,),
    "delay_all_reduce_named_params": (True,),
}
DDP_METHODS = {
    "no_sync": (True,),
    "register_comm_hook": ("allreduce", "fp16_compress"),
    "train": (False,),
    "require_manual_backward_finalization": (True,),
}
JOIN_ARGUMENTS = {"divide_by_initial_world_size": (False,), "enable": FLAG, "throw_on_early_termination": FLAG}
FSDP_ARGUMENTS = {
    "reshard_after_forward": (True, False, 2),
    "shard_placement_fn": (True,),
    "mp_policy": (True,),
    "offload_policy": (True,),
    "ignored_params": (True,),
    "dp_mesh_dims": (True,),
}
PRECISIONS = {
    "param_dtype": (torch.bfloat16, torch.float16),
    "reduce_dtype": (torch.float32, torch.bfloat16, torch.float64),
    "output_dtype": (torch.float32,),
    "cast_forward_inputs": (False,),
    "param_dtype_override_fn": ("vectors",),
}
#: Each is called once, before a drawn step.
FSDP_METHODS = {
    "unshard": FLAG,
    "reshard": (None,),
    "reset_iter_state": (None,),
    "set_reshard_after_forward": FLAG,
    "set_reshard_after_backward": FLAG,
    "set_modules_to_forward_prefetch": ("blocks",),
    "set_modules_to_backward_prefetch": ("blocks",),
    "set_custom_all_gather": ("gather",),
    "set_custom_reduce_scatter": ("scatter",),
    "set_custom_all_reduce": ("all-reduce",),
    "set_reduce_scatter_input_fn": ("copy-in",),
    "set_keep_unsharded_storage": FLAG,
    "set_unshard_in_current_stream": FLAG,
    "set_manual_backward_finalization": (True,),
    "set_all_reduce_hook": ("hook",),
    "set_post_optim_event": ("event",),
    "set_gradient_divide_factor": (1.0, 8.0),
    "set_reduce_scatter_divide_factor": (3.0,),
    "set_force_sum_reduction_for_comms": (True,),
    "set_reduce_scatter_unused_params": FLAG,
    "set_reduce_scatter_max_input_buffers": (3,),
    "set_separate_reduce_scatter_group": FLAG,
    "set_unshard_in_backward": (True,),
    "set_allocate_memory_from_process_group_for_comm": (False,),
}
#: Each is switched off for all micro-batches of a step but the last.
ACCUMULATION = ("set_requires_gradient_sync", "set_requires_all_reduce", "set_is_last_backward")
#: draw() and the scripts choose these without a table.
ALSO_DRAWN = {
    "module",
    "mesh",
    "param_to_hook_all_reduce",
    "forward",
    "join",
    "joinables",
    "state",
    "hook",
    "mode",
    "finalize_backward",
}
NOT_DRAWN = {
    "It needs an accelerator.": {"device_ids", "output_device", "mixed_precision", "set_symm_mem_for_comm", "stream"},
    "It moves tensors between a rank's GPUs.": {"scatter", "gather", "to_kwargs"},
    "Join calls it.": {"join_hook", "join_device", "join_process_group", "notify_join_context"},
    "It only reads a setting.": {
        "will_sync_module_buffers",
        "should_finalize_after_backward",
        "get_all_gather_copy_in_stream",
    },
    "A call on one block has the same effect, and is drawn.": {"recurse"},
}
PARAMETERS = ("complex", "float64", "frozen", "tied", "channels_last", "embedding", "sparse", "unused", "large", "tiny")


def draw(seed):
    """A script that is likely to be valid. The run on Gloo decides whether it is."""
    layout = list(LAYOUTS)[seed % len(LAYOUTS)]
    dice, ranks = random.Random(f"{seed} {layout}"), len(LAYOUTS[layout])
    script = SimpleNamespace(seed=seed, layout=layout, codec=dice.choice(CODECS), steps=5)
    script.dtype = dice.choice([torch.float32] * 3 + [torch.bfloat16, torch.float16])
    script.parameters = {kind for kind in PARAMETERS if dice.random() < (0.08 if kind == "sparse" else 0.25)}
    # The other dimension of the mesh has the ranks of a host, or crosses the link.
    script.other = dice.choice(["", "", "", "tensor", "tensor by hand", "another model"]) if ranks == 4 else ""
    script.is_transposed, script.set_to_none = dice.random() < 0.2, dice.random() < 0.6
    script.roots = dice.choice(["one", "one", "each block"])
    script.micro_batches = [dice.choice([1, 1, 2, 3])] * ranks
    script.kind = dice.choice(["ddp", "fsdp"])
    (_draw_ddp if script.kind == "ddp" else _draw_fsdp)(script, dice, ranks)
    if script.kind == "ddp" and dice.random() < 0.2:  # FSDP2 refuses it.
        script.codec = "lowrank:1"
    _draw_freezing(script, dice)
    return script


def _some(table, dice, share):
    return {name: dice.choice(values) for name, values in table.items() if dice.random() < share}


def _draw_freezing(script, dice):
    """`toggles` has the moments at which a layer's weight is frozen if it trains, and thawed if not."""
    moments = ["wrapping", "hook", *range(script.steps)]  # Each change comes right before its moment.
    script.toggles = []
    is_fixed = {"static_graph", "skip_all_reduce_unused_params"} & script.arguments.keys() or script.other == "tensor"
    if not is_fixed and dice.random() < (0.8 if "register_comm_hook" in script.methods else 0.4):
        script.toggles = [(moment, layer) for moment in moments for layer in ("up", "down") if dice.random() < 0.3]
    if script.toggles and script.kind == "ddp":
        script.arguments["find_unused_parameters"] = True
        script.inputs = [max(count, 1) for count in script.inputs]


def _draw_ddp(script, dice, ranks):
    script.arguments, script.methods = arguments, methods = (
        _some(DDP_ARGUMENTS, dice, 0.2),
        _some(DDP_METHODS, dice, 0.2),
    )
    script.is_copied = dice.random() < 0.1 and not (script.other or {"process_group", "device_mesh"} & arguments.keys())
    script.join, script.inputs = None, [script.steps] * ranks
    if script.other == "tensor":
        arguments["device_mesh"] = True
    if "unused" in script.parameters:
        arguments["find_unused_parameters"] = True
    if script.roots == "one" and not script.other.startswith("tensor") and dice.random() < 0.6:
        script.join, script.has_zero = _some(JOIN_ARGUMENTS, dice, 0.5), dice.random() < 0.2
        if script.join.get("enable", True):
            script.inputs = dice.sample([script.steps, *(dice.choice([0, 1, 3, 5]) for _ in range(ranks - 1))], ranks)
    # torch hangs or raises in these combinations. It does not wait for its delayed all-reduce.
    if script.join is not None:
        script.parameters.discard("sparse")
        for name in "static_graph", "skip_all_reduce_unused_params":
            arguments.pop(name, None)
    if script.dtype == torch.float16:  # It cannot add sparse tensors of this type on the CPU.
        script.parameters.discard("sparse")
    if script.join is not None or script.micro_batches[0] > 1 or script.dtype != torch.float32 or script.is_copied:
        arguments.pop("delay_all_reduce_named_params", None)
    if script.join is not None:
        methods.pop("require_manual_backward_finalization", None)
    if "static_graph" in arguments:
        methods.pop("no_sync", None)
    if "register_comm_hook" in methods:
        script.parameters.discard("sparse")
    if "unused" in script.parameters:  # A rank without any input sends torch's map of used parameters uninitialized.
        script.inputs = [max(count, 1) for count in script.inputs]
    if ranks == 3 and {"gradient_as_bucket_view", "batched_grad_copy"} & arguments.keys():
        arguments.pop("init_sync", None)  # docs/internals/compression.md has this limit.


def _draw_fsdp(script, dice, ranks):
    script.parameters -= {"complex", "float64", "channels_last", "sparse"}  # FSDP2 refuses them.
    ranks //= 2 if script.other else 1
    script.shape = dice.choice([(ranks,), (ranks, 1), (1, ranks), *[(2, 2)] * 3 * (ranks == 4)])
    script.roots = dice.choice([script.roots, script.roots, "nested", "list"])
    script.arguments, script.precision = _some(FSDP_ARGUMENTS, dice, 0.25), _some(PRECISIONS, dice, 0.5)
    called = _some(FSDP_METHODS, dice, 0.15)
    script.methods = {name: (value, dice.choice([0, 0, 2]), dice.choice(FLAG)) for name, value in called.items()}
    if "reset_iter_state" in called:  # It raises before the first forward pass.
        script.methods["reset_iter_state"] = None, 2, False
    if len(script.shape) == 1:  # There are no replicas.
        script.methods.pop("set_custom_all_reduce", None)
    if "set_manual_backward_finalization" in called:  # Only a root takes it.
        script.methods["set_manual_backward_finalization"] = True, 0, False
    if {"set_custom_all_gather", "set_custom_reduce_scatter"} & called.keys():
        script.methods.pop("set_allocate_memory_from_process_group_for_comm", None)
    script.accumulation = [name for name in ACCUMULATION if dice.random() < 0.5]
    if len(script.shape) == 2 and {*ACCUMULATION[:2]} & {*script.accumulation}:
        script.micro_batches = [dice.randint(1, 3) for _ in script.micro_batches]  # There is one for each replica.
    if script.arguments.get("reshard_after_forward") == 2 and script.shape != (4,):
        del script.arguments["reshard_after_forward"]
    if script.other or script.arguments.get("reshard_after_forward") == 2:
        script.arguments.pop("dp_mesh_dims", None)
