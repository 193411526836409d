"""Runs a drawn script on one rank. Nothing here knows of pycoll."""

import copy
import functools
from contextlib import ExitStack, nullcontext

import torch
import torch.distributed as dist
from torch.distributed import fsdp
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.distributed.algorithms.join import Join
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import experimental
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.tensor import Shard, distribute_module
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel

from .models import WIDTH, Model, local, local_gradients


@functools.cache  # DTensor's caches confuse equal meshes, so both runs have the same.
def make_meshes(shape, has_other, is_transposed):
    """The data-parallel mesh, and the other dimension's or None."""
    names = ("replicate", "shard")[-len(shape) :]
    if not has_other:
        return init_device_mesh("cpu", shape, mesh_dim_names=names), None
    sizes, order = ((2, *shape), ("other", *names)) if is_transposed else ((*shape, 2), (*names, "other"))
    whole = init_device_mesh("cpu", sizes, mesh_dim_names=order)
    return whole[names], whole["other"]


class Run:
    """The learning rate is 0, so that the runs with and without a codec have gradients at the same weights."""

    def __init__(self, script):
        self.script = script
        shape = getattr(script, "shape", (dist.get_world_size() // (2 if script.other else 1),))
        self.mesh, other = make_meshes(shape, bool(script.other), script.is_transposed)
        torch.manual_seed(script.seed)
        self.model = self.net = Model(script)
        self.blocks = list(self.net.blocks)
        for block in self.blocks[::2]:
            if script.other == "tensor":
                parallelize_module(block, other, {"up": ColwiseParallel(), "down": RowwiseParallel()})
            elif script.other == "tensor by hand":
                block.group = other.get_group()
                block.up.weight.data = block.up.weight.data.roll(other.get_local_rank(), 0)
        place = self.mesh.mesh.flatten().tolist().index(dist.get_rank())
        self.data = torch.Generator().manual_seed(place if script.other.startswith("tensor") else dist.get_rank())
        self.tensors, self.sizes = {}, []
        self.toggle("wrapping", self.net)

    def toggle(self, now, model):
        for layer in (layer for moment, layer in self.script.toggles if moment == now):
            for name, parameter in model.named_parameters():
                if name.endswith(f"{layer}.weight"):
                    parameter.requires_grad_(not parameter.requires_grad)

    def backward(self, uses_all):
        x, target = torch.randn(2, 16, WIDTH, generator=self.data)
        local_gradients.clear()
        (self.model(x, uses_all).float() * target).sum().backward()
        largest, norms = torch.tensor(local_gradients).T
        self.sizes.append((float(largest.max()), float(norms.norm())))

    def end_step(self, step, optimizer):
        for name, parameter in self.net.named_parameters():
            if parameter.grad is not None:
                self.tensors[step, name] = local(parameter.grad)
        optimizer.step()
        optimizer.zero_grad(self.script.set_to_none)

    def result(self):
        self.tensors |= {("saved", name): local(x) for name, x in self.net.state_dict().items()}
        return self.tensors, self.sizes


class DdpRun(Run):
    def wrap(self, module, block):
        script, arguments = self.script, dict(self.script.arguments)
        has_group = arguments.pop("process_group", False)
        if "device_mesh" in arguments:
            arguments["device_mesh"] = self.mesh
        elif script.other or has_group:
            arguments["process_group"] = self.mesh.get_group() if script.other else dist.new_group()
        if "delay_all_reduce_named_params" in arguments:
            delayed = [pair for pair in module.named_parameters() if pair[1] is block.last.bias]
            arguments |= {"delay_all_reduce_named_params": delayed, "param_to_hook_all_reduce": block.first.bias}
        model = DistributedDataParallel(module, **arguments)
        model = copy.deepcopy(model) if script.is_copied else model
        self.toggle("hook", model)
        if name := script.methods.get("register_comm_hook"):
            model.register_comm_hook(model.process_group, getattr(default_hooks, f"{name}_hook"))
        if "require_manual_backward_finalization" in script.methods:
            model.require_manual_backward_finalization = True
        return model

    def train(self):
        script = self.script
        if script.roots == "one":
            self.model = self.net = self.wrap(self.net, self.blocks[0])
            models = [self.model]
        else:
            self.net.blocks[0], self.net.blocks[2] = models = [self.wrap(each, each) for each in self.blocks[::2]]
        optimizer, context = torch.optim.SGD(self.net.parameters(), 0.0), nullcontext()
        is_uniform = len({each.dtype for each in self.net.parameters()}) == 1
        if script.join is not None and script.has_zero and is_uniform and script.micro_batches[0] == 1:
            optimizer = ZeroRedundancyOptimizer(
                self.net.parameters(), torch.optim.SGD, self.model.process_group, lr=0.0
            )
            context = Join([self.model, optimizer], **script.join)
        elif script.join is not None:
            context = self.model.join(**script.join)
        try:
            with context:
                for step in range(script.inputs[dist.get_rank()]):
                    self.step(step, models, optimizer)
        except RuntimeError as error:
            if "exhausted" not in str(error):
                raise

    def step(self, step, models, optimizer):
        script = self.script
        self.toggle(step, self.net)
        if step == 3 and "train" in script.methods:
            self.model.train(script.methods["train"])
        may_vary = not {"static_graph", "skip_all_reduce_unused_params"} & script.arguments.keys()
        for remaining in reversed(range(script.micro_batches[0])):
            with ExitStack() as stack:
                for model in models if remaining and "no_sync" in script.methods else ():
                    stack.enter_context(model.no_sync())
                self.backward(may_vary and (step + self.mesh.get_local_rank()) % 3 == 0)
                for model in models if "require_manual_backward_finalization" in script.methods else ():
                    if model.require_backward_grad_sync:
                        model.finalize_backward()
        for model in models if "delay_all_reduce_named_params" in script.arguments else ():
            dist.barrier(model.process_group)  # Gloo's barrier waits for the delayed all-reduce.
        self.end_step(step, optimizer)


class Custom:
    """A script's own collective for FSDP2."""

    def __init__(self, collective):
        self._collective = collective

    def allocate(self, size, *, dtype, device):
        return torch.empty(*size, dtype=dtype, device=device)

    def __call__(self, output_tensor, input_tensor, **options):
        return self._collective(output_tensor, input_tensor, **options)


class FsdpRun(Run):
    def shard(self):
        """Returns the roots."""
        script, shards = self.script, self.script.shape[-1]
        if "dp_mesh_dims" in script.arguments:
            distribute_module(self.net, self.mesh)
            for block in self.blocks[::2]:
                block.seen = block.seen.to_local()
        precision = dict(script.precision)
        if "param_dtype_override_fn" in precision:
            precision["param_dtype_override_fn"] = lambda p: p.dtype if p.ndim == 1 else None
        made = {
            "shard_placement_fn": lambda: (
                lambda p: Shard(1) if type(p.data) is torch.Tensor and p.ndim == 2 and shards > 1 else None
            ),
            "mp_policy": lambda: fsdp.MixedPrecisionPolicy(**precision),
            "offload_policy": lambda: fsdp.CPUOffloadPolicy(pin_memory=False),
            "ignored_params": lambda: {self.blocks[0].first.weight},
            "dp_mesh_dims": lambda: fsdp.DataParallelMeshDims(*reversed(self.mesh.mesh_dim_names)),
        }
        arguments = {name: made[name]() if name in made else value for name, value in script.arguments.items()}
        inner = {"one": [], "list": [self.blocks[1:]]}.get(script.roots, self.blocks)
        for module in inner if script.roots == "each block" else [*inner, self.net]:
            fsdp.fully_shard(module, mesh=self.mesh, **arguments)
        return self.blocks if script.roots == "each block" else [self.net]

    def call(self, module, name, value):
        made = {
            "blocks": [self.blocks[0]] * (self.script.roots == "nested"),
            "gather": Custom(dist.all_gather_into_tensor),
            "scatter": Custom(dist.reduce_scatter_tensor),
            "all-reduce": lambda tensor, group, op: dist.all_reduce(tensor, op, group),
            "copy-in": experimental.reduce_scatter_input_fn_with_native_copy,
            "hook": lambda shards: shards.neg_(),
            "event": torch.cpu.Event(),
        }
        if name.endswith("divide_factor"):  # Gloo has no PREMUL_SUM.
            module.set_force_sum_reduction_for_comms(True)
        if handle := getattr(module, name)(*[made.get(value, value)] * (value is not None)):
            handle.wait()

    def train(self):
        script, roots = self.script, self.shard()
        optimizer = torch.optim.SGD(self.net.parameters(), 0.0, foreach=False)
        for step in range(script.steps):
            self.toggle(step, self.net)
            for name, (value, when, is_on_block) in script.methods.items():
                is_on_block &= script.roots != "one"
                for module in (self.blocks[2:] if is_on_block else roots) * (when == step):
                    self.call(module, name, value)
            for remaining in reversed(range(script.micro_batches[self.mesh.get_local_rank(0)])):
                for name in script.accumulation:
                    for root in roots:
                        getattr(root, name)(not remaining)
                self.backward(step % 3 == 1)
            for root in roots if "set_manual_backward_finalization" in script.methods else ():
                root.finalize_backward()
            for module in self.net.modules():
                if isinstance(module, fsdp.FSDPModule):
                    module.reshard()
            self.end_step(step, optimizer)


def run(script):
    """This rank's gradients by step and name with its final state, and the sizes of its own gradients in each pass."""
    running = (DdpRun if script.kind == "ddp" else FsdpRun)(script)
    running.train()
    dist.barrier()
    return running.result()
