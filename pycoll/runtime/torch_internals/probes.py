"""Self-tests (probes) of pycoll's patches and inspections of torch. Each raises if the installed torch differs.

Probes apply the patches permanently, so `pycoll doctor` runs them in a process of its own. They open no socket. Dynamo,
FSDP2 and ShardedTensor take seconds to import, so their probes read bytecode instead of running it. Each probe imports
the module that it tests, since that import may be what fails.
"""

import inspect
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from ...errors import Error


def _require(holds: object, otherwise: str) -> None:
    if not holds:
        raise Error(otherwise)


def _nested_code(code: Any) -> Iterator[CodeType]:
    if isinstance(code, CodeType):
        yield code
        for constant in code.co_consts:
            yield from _nested_code(constant)


def _code_in(file: str) -> list[CodeType]:
    """Returns all code objects in one of torch's files, without importing it."""
    return list(_nested_code(SourceFileLoader("probed", str(Path(torch.__file__).parent / file)).get_code("probed")))


def _file_uses_name(file: str, name: str) -> bool:
    return any(name in (*code.co_names, *code.co_consts) for code in _code_in(file))


def _require_names(file: str, *names: str) -> None:
    for name in names:
        _require(_file_uses_name(file, name), f"torch/{file} does not use {name}")


class _CompletedWork(dist.Work):
    def wait(self, timeout: Any = None) -> bool:
        return True


@contextmanager
def _mock_world(**methods: Any) -> Iterator[Any]:
    """Installs and yields a mock default process group that has these methods, as rank 0 of 2.

    The group's attribute `backends` holds what named_backends() returned while the group was being created.
    """
    from .frames import named_backends

    def create(*_: Any) -> Any:
        return type("MockGroup", (dist.ProcessGroup,), {**methods, "backends": named_backends()})(0, 2)

    name = f"probe{len(dist.Backend.backend_list)}"
    dist.Backend.register_backend(name, create, extended_api=True, devices=["cpu"])
    dist.init_process_group(name, store=dist.HashStore(), rank=0, world_size=2)
    try:
        yield dist.group.WORLD
    finally:
        dist.destroy_process_group()


def _probe_clipping() -> None:
    from .clipping import watch_clipping

    seen: list[Any] = []
    functions = torch.nn.utils.clip_grad_norm_, torch.nn.utils.clip_grad_value_
    watch_clipping(lambda parameters, clip: seen.append(clip(parameters)))
    weight = torch.ones(1, requires_grad=True)
    weight.grad = torch.ones(1)
    for clip in functions:
        clip(weight, 1.0)
    _require(len(seen) == 2, "clipping bypasses the patch")


def _probe_grad_scaler() -> None:
    from .grad_scaler import iterations, scaler_of_pass, watch_scalers, watch_unscaling

    seen: list[Any] = []
    watch_scalers()
    watch_unscaling(lambda _: seen.append("unscale"))
    scaler, weight = torch.amp.GradScaler("cpu"), torch.ones(1, requires_grad=True)
    weight.register_hook(lambda _: seen.append(scaler_of_pass()))
    optimizer: Any = SimpleNamespace(param_groups=[{"params": [weight]}], step=lambda: None)
    iterations[scaler] = []
    scaler.scale(weight.sum()).backward()
    scaler.step(optimizer)
    _require(seen == [scaler, "unscale"] and iterations[scaler], "scale() or step() bypasses the patch")
    scaler.update()
    _require(scaler not in iterations, "update() bypasses the patch")


def _probe_ddp() -> None:
    from .ddp import watch_ddp

    seen: list[Any] = []
    watch_ddp(seen.append)
    with suppress(AttributeError):  # The constructor would import Dynamo, so the pass ends right after the patch.
        object.__new__(torch.nn.parallel.DistributedDataParallel).forward()
    _require(seen, "forward() bypasses the patch")
    _require_names("nn/parallel/distributed.py", "_module_parameters", "_compute_bucket_assignment_by_size")
    _require_names("nn/parallel/distributed.py", "_register_comm_hook", "_check_comm_hook", "_comm_hooks")
    _require_names("nn/parallel/distributed.py", "join_hook", "notify_join_context", "_divide_by_initial_world_size")
    for file in "nn/parallel/distributed.py", "distributed/utils.py":
        _require_names(file, "_broadcast_coalesced")
    _require_names("distributed/distributed_c10d.py", "_update_default_pg")


def _probe_fsdp() -> None:
    folder = "distributed/fsdp/_fully_shard"
    _require_names("distributed/_composable_state.py", "_module_state_mapping", "WeakKeyDictionary")
    _require_names(f"{folder}/_fully_shard.py", "_get_fsdp_state")
    _require_names(f"{folder}/_fsdp_state.py", "_insert_module_state", "_fsdp_param_group", "fsdp_params")
    _require_names(f"{folder}/_fsdp_state.py", "FSDPState", "_pre_backward", "_state_ctx", "all_states", "_modules")
    _require_names(f"{folder}/_fsdp_state.py", "post_backward_final_callback_queued", "FSDPParamGroup", "_comm_ctx")
    _require_names(f"{folder}/_fsdp_param_group.py", "post_backward", "comm_ctx")
    _require_names(f"{folder}/_fsdp_param_group.py", "reduce_grads", "all_reduce_grads", "_partial_reduce_output")
    _require_names(f"{folder}/_fsdp_param.py", "unsharded_accumulated_grad", "_unsharded_param")
    _require_names(f"{folder}/_fsdp_param.py", "_orig_size", "sharded_param", "_sharded_local_tensor", "_module_info")
    _require_names(f"{folder}/_fully_shard.py", "set_custom_reduce_scatter")
    variables = [code.co_varnames + code.co_cellvars for code in _code_in(f"{folder}/_fsdp_collectives.py")]
    callers = [names for names in variables if "reduce_scatter_comm" in names]
    _require(callers and all("fsdp_params" in names for names in callers), "the reduce-scatter has no fsdp_params")
    _require_names(f"{folder}/_fsdp_param_group.py", "mesh_info", "replicate_process_group")


def _probe_planners() -> None:
    names = "DefaultSavePlanner", "DefaultLoadPlanner", "set_up_planner", "state_dict_metadata", "flatten_state_dict"
    _require_names("distributed/checkpoint/default_planner.py", *names)


def _probe_data_loader() -> None:
    from .data_loader import calling_loader

    seen: list[Any] = []

    class Sampler:
        def __iter__(self) -> Iterator[list[int]]:
            seen.append(calling_loader(self, sys._getframe(1)))
            return iter([])

    loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(torch.ones(1)), batch_sampler=Sampler())
    iter(loader)
    _require(loader in seen, "a sampler cannot find its loader")


def _probe_checkpoint_callers() -> None:
    functions = "_init_optim_state", "_get_optim_state_dict", "_load_optim_state_dict"
    _require_names("distributed/checkpoint/state_dict.py", *functions, "full_state_dict")


def _probe_profiler() -> None:
    from .profiler import watch_profiles

    seen: list[Any] = []
    watch_profiles(lambda profile: seen.extend(event.name() for event in profile.kineto_results.events()))
    with torch.autograd.profiler.profile():
        torch.ones(1)
    _require("aten::ones" in seen, "the end of a profile bypasses the patch")


def _probe_frames() -> None:
    from .frames import torch_caller

    seen: list[Any] = []

    def record(*_: Any) -> dist.Work:
        seen.append((torch_caller(1), torch_caller(2)))
        return _CompletedWork()

    with _mock_world(broadcast=record, send=record, recv=record) as group:
        _require(list(group.backends) == ["cpu"], "a new group's backends are not found")
        for call in (dist.broadcast, dist.send, dist.recv):
            call(torch.ones(1), 1)
    _require(seen == [("broadcast", ""), ("isend", "send"), ("irecv", "recv")], "blocking calls are not recognized")
    _require_names("distributed/_shard/sharded_tensor/api.py", "_get_backend_name")


def _probe_all_reduce() -> None:
    from .all_reduce import add_fast_path

    seen: list[Any] = []

    def communicator(group: Any) -> None:
        seen.append(group)
        raise NotImplementedError

    order = SimpleNamespace(pending={})
    with _mock_world(allreduce=lambda *_: _CompletedWork(), _comm=property(communicator), _order=order) as group:
        add_fast_path(type(group), type(group).allreduce, {})
        with suppress(NotImplementedError):
            dist.all_reduce(torch.ones(1))
    _require(seen, "dist.all_reduce bypasses the patch")


def _probe_gloo_backend() -> None:
    from .frames import called_by_flight_recorder
    from .gloo_backend import BackendView

    seen: list[Any] = []
    view, timeout = BackendView(SimpleNamespace(set_timeout=seen.append)), timedelta(seconds=1)
    devices = property(lambda _: [] if called_by_flight_recorder() else [torch.device("cpu")])
    methods = {"_device_types": devices, "_get_backend": lambda *_: view}
    # From 2.14 on, torch calls the group itself.
    with _mock_world(**methods, set_timeout=lambda _, given: seen.append(given)) as group:
        (getattr(dist, "set_timeout", None) or c10d._set_pg_timeout)(timeout, group)
    _require(seen == [timeout], "a new timeout does not reach the backend")


def _probe_dynamo() -> None:
    from .dynamo import frame_skipper, not_compiled

    _require(frame_skipper(), "Dynamo cannot be told to skip a function")
    not_compiled(lambda: None)
    _require_names("_dynamo/eval_frame.py", "_torchdynamo_disable")


def _probe_modes() -> None:
    from torch.utils._python_dispatch import TorchDispatchMode

    from .modes import OBSERVERS, has_mode, is_ordinary, unobserved

    _require(is_ordinary([torch.ones(1)]) and not any(each() for each in OBSERVERS), "a mode is reported wrongly")
    with TorchDispatchMode():  # It raises if it sees an operator.
        _require(has_mode() and any(each() for each in OBSERVERS), "an active mode is not detected")
        unobserved(torch.ones, 1)


def _probe_operators() -> None:
    from . import operators

    seen: list[Any] = []

    class Group(dist.ProcessGroup, operators.Dispatchable):
        def _run_operator(self, operator: str, arguments: list[Any], options: dict[str, Any]) -> Any:
            seen.append(options["reduceOp"].op)
            return _CompletedWork()

    options = dist.AllreduceOptions()
    options.reduceOp = dist.ReduceOp(dist.ReduceOp.MAX)
    operators.register_kernels(["allreduce_"])
    operators.dispatch(Group(0, 1), "allreduce_", [[torch.ones(1)]], options)
    _require(seen == [dist.ReduceOp.MAX], "torch.ops.c10d does not reach a group in Python")


def _probe_functional() -> None:
    """Checks the functional operators that pycoll/torch/functional.py overrides.

    Each must have the expected number of arguments, and a default kernel to which other backends' calls can be passed.
    """
    for name, count in (("all_gather_into_tensor_out", 4), ("batch_p2p_ops", 5)):
        if operator := getattr(torch.ops._c10d_functional, name, None):
            has_kernel = operator.default.has_kernel_for_dispatch_key(torch._C.DispatchKey.CompositeExplicitAutograd)
            arguments = [each for each in operator.default._schema.arguments if each.name != "config"]
            _require(has_kernel and len(arguments) == count, f"{name} has changed")


def _probe_registration() -> None:
    from _pycoll_startup.torch import register

    register()
    _require("PYCOLL" in dist.Backend._plugins, "the backend is not registered")
    _require("PYCOLL" not in list(dist.Backend._plugins.keys()), "the backend affects Gloo's groups")


def _probe_lifetime() -> None:
    from .frames import called_by_destroy

    seen: list[bool] = []
    with _mock_world(shutdown=lambda _: seen.append(called_by_destroy())):
        pass
    _require(seen == [True], "destroy_process_group() is not recognized")
    _require_names("nn/parallel/distributed.py", "_set_forward_pass_work_handle")


def _probe_replace_backends() -> None:
    from _pycoll_startup.replace_backends import is_supported

    _require(is_supported(), "process groups are created in a way that pycoll does not support")
    for function in (c10d.init_process_group, c10d._new_group_with_tag):
        _require("_new_process_group_helper" in inspect.unwrap(function).__code__.co_names, "groups bypass the patch")


#: The names are those of docs/reference/process.md.
PROBES: dict[str, Callable[[], None]] = {
    "registration": _probe_registration,
    "all_reduce": _probe_all_reduce,
    "stack frames": _probe_frames,
    "timeouts": _probe_gloo_backend,
    "Dynamo": _probe_dynamo,
    "dispatch modes": _probe_modes,
    "c10d operators": _probe_operators,
    "functional collectives": _probe_functional,
    "lifetime": _probe_lifetime,
    "backend replacement": _probe_replace_backends,
    "clipping": _probe_clipping,
    "GradScaler": _probe_grad_scaler,
    "DDP": _probe_ddp,
    "FSDP2": _probe_fsdp,
    "checkpoint planners": _probe_planners,
    "DataLoader": _probe_data_loader,
    "profiler": _probe_profiler,
    "checkpoint callers": _probe_checkpoint_callers,
}


def failure_of(name: str) -> str:
    """Runs a probe and returns why it fails; "" if it passes."""
    try:
        PROBES[name]()
    except Exception as error:  # A torch that has changed may raise anything.
        return str(error).strip().partition("\n")[0] or type(error).__name__
    return ""
