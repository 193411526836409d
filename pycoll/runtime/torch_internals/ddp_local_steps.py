"""Implements PYCOLL_SYNC_EVERY, by telling pycoll.local_steps what a DDP script does with its models and optimizers."""

import functools
import traceback
from collections.abc import Callable, Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch.optim.optimizer import Optimizer, register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from .ddp_codec import replace_state_broadcast
from .dynamo import not_compiled, not_traced
from .zero_grad import watch_zero_grad


def install(load: Callable[[], Any], load_hook: Callable[[], Any]) -> None:
    """Patches DistributedDataParallel, Optimizer, GradScaler and Module. Call it once.

    If torch lacks an internal that the patches need, it raises and leaves torch unchanged.

    load, load_hook: return the modules pycoll.local_steps.job and pycoll.torch.ddp.default_hook, which are imported
        lazily to keep `import torch` fast.
    """
    jobs: list[Any] = []  # It has the one Job, once the script needs it.

    def job() -> Any:
        if not jobs:
            jobs.append(load().Job())
        return jobs[0]

    broadcast = dist._broadcast_coalesced
    for (kind, name), patch in [*_model_patches(job).items(), *_state_patches(jobs).items()]:
        setattr(kind, name, patch)
    replace_state_broadcast(broadcast, load_hook)
    _watch_steps(job, jobs)


def average_over(model: Any, group: Any) -> None:
    """Makes a DDP model average its gradients over `group`. Its attribute process_group stays as the script gave it."""
    model.reducer._update_process_group(group)


def averaged_parameters(model: Any) -> list[tuple[str, torch.Tensor]]:
    """Returns the parameters whose gradients a newly constructed DDP model averages, with their names."""
    averaged = set(model._build_params_for_reducer()[0])
    return [(name, each) for name, each in model.module.named_parameters() if each in averaged]


def running_statistics(model: Any) -> list[tuple[dict[str, Any], str]]:
    """Returns where a DDP model has the running statistics that it broadcasts: each dict of buffers, and the name."""
    broadcast = set(map(id, model.modules_buffers if model.will_sync_module_buffers() else ()))
    return [
        (module._buffers, name)
        for module in model.module.modules()
        if hasattr(module, "track_running_stats")
        for name, each in module._buffers.items()
        if id(each) in broadcast and each.is_floating_point() and each.dim() == 1
    ]


def why_unsupported(model: Any) -> str:
    """Returns why a newly constructed DDP model cannot take local steps, or ""."""
    if getattr(model, "_use_python_reducer", False) or not hasattr(model, "reducer"):
        return "it does not use DDP's reducer"
    if model.mixed_precision or model._delay_all_reduce_params or model._comm_hooks:
        return "it has mixed_precision, delay_all_reduce_named_params or a communication hook"
    return ""


def _model_patches(job: Callable[[], Any]) -> dict[tuple[type, str], Any]:
    kind: Any = torch.nn.parallel.distributed.DistributedDataParallel
    construct, pre_forward, broadcast = kind.__init__, kind._pre_forward, kind._distributed_broadcast_coalesced
    register, make_join_hook = kind.register_comm_hook, kind.join_hook

    @functools.wraps(construct)
    def construct_on_host(self: Any, *args: Any, **kwargs: Any) -> None:
        job()  # It checks the settings.
        construct(self, *args, **kwargs)
        job().add_model(self)

    @not_traced
    def begin_pass(self: Any) -> None:
        job().begin_pass(self)

    @functools.wraps(pre_forward)
    def swap_and_forward(self: Any, /, *inputs: Any, **kwargs: Any) -> Any:
        begin_pass(self)
        return pre_forward(self, *inputs, **kwargs)

    @not_traced
    @functools.wraps(broadcast)
    def broadcast_buffers(self: Any, tensors: Any, buffer_size: int, authoritative_rank: int = 0) -> None:
        for group, buffers in job().broadcasts_of(self, tensors):
            dist._broadcast_coalesced(group, buffers, buffer_size, authoritative_rank)

    @functools.wraps(register)
    def register_comm_hook(self: Any, state: object, hook: Callable[..., Any]) -> None:
        job().refuse(self, "it has a communication hook, which would average in every step; remove that hook")
        register(self, state, hook)

    @functools.wraps(make_join_hook)
    def join_hook(self: Any, **kwargs: Any) -> Any:
        job().refuse(self, "join() lets ranks take different numbers of steps; give all ranks as many batches")
        return make_join_hook(self, **kwargs)

    return {
        (kind, "__init__"): construct_on_host,
        (kind, "_pre_forward"): not_compiled(swap_and_forward),
        (kind, "_distributed_broadcast_coalesced"): broadcast_buffers,
        (kind, "register_comm_hook"): register_comm_hook,
        (kind, "join_hook"): join_hook,
    }


def _state_patches(jobs: list[Any]) -> dict[tuple[type, str], Any]:
    kind = torch.nn.Module
    save, load, train = kind._save_to_state_dict, kind._load_from_state_dict, kind.train

    @functools.wraps(save)
    def save_shared(self: Any, destination: dict[str, Any], prefix: str, keep_vars: bool) -> None:
        save(self, destination, prefix, keep_vars)
        for name, parameter in self._parameters.items() if jobs and not keep_vars else ():
            if (shared := jobs[0].hidden_shared_values(parameter)) is not None:
                destination[prefix + name] = shared

    @functools.wraps(load)
    def load_shared(self: Any, state_dict: dict[str, Any], prefix: str, *args: Any, **kwargs: Any) -> None:
        if jobs:
            jobs[0].before_load([each for name, each in self._parameters.items() if prefix + name in state_dict])
        load(self, state_dict, prefix, *args, **kwargs)

    @functools.wraps(train)
    def set_mode(self: Any, mode: bool = True) -> Any:
        if jobs and not mode and not torch.compiler.is_dynamo_compiling():
            jobs[0].before_evaluation(self._parameters.values())
        return train(self, mode)

    return {
        (kind, "_save_to_state_dict"): save_shared,
        (kind, "_load_from_state_dict"): load_shared,
        (kind, "train"): set_mode,
    }


def _watch_steps(job: Callable[[], Any], jobs: list[Any]) -> None:
    zero_grad, scaled_step = Optimizer.zero_grad, torch.amp.GradScaler.step
    step_code = Optimizer.profile_hook_step(print).__code__

    def running_steps() -> int:
        """Counts the steps on the stack. If one optimizer steps another, as Lookahead does, it is one step."""
        return sum(frame.f_code is step_code for frame, _ in traceback.walk_stack(None))

    @not_traced
    def before_step(optimizer: Optimizer, *_: Any) -> None:
        if dist.is_initialized() and running_steps() <= 1 and not job().is_exchanging:
            job().begin_step(optimizer)

    @not_traced
    def after_step(*_: Any) -> None:
        if jobs and running_steps() <= 1 and not jobs[0].is_exchanging:
            jobs[0].end_step()

    @not_traced
    @functools.wraps(scaled_step)
    def step_or_skip(self: Any, optimizer: Optimizer, *args: Any, **kwargs: Any) -> Any:
        steps = jobs[0].steps if jobs else None
        result = scaled_step(self, optimizer, *args, **kwargs)
        if jobs and jobs[0].steps == steps and not running_steps():  # The scaler has skipped the step.
            jobs[0].begin_step(optimizer)
            jobs[0].end_step()
        return result

    def note_zeroing(parameters: Iterable[torch.Tensor]) -> None:
        if jobs:
            jobs[0].discard_gradients(parameters)

    @not_traced
    @functools.wraps(zero_grad)
    def zero_and_note(self: Optimizer, set_to_none: bool = True) -> None:
        zero_grad(self, set_to_none)
        note_zeroing(parameter for group in self.param_groups for parameter in group["params"])

    register_optimizer_step_pre_hook(before_step)
    register_optimizer_step_post_hook(after_step)
    watch_zero_grad(lambda module, _: note_zeroing(module.parameters()))
    Optimizer.zero_grad, torch.amp.GradScaler.step = zero_and_note, step_or_skip  # type: ignore[method-assign]
