"""Implements PYCOLL_CODEC for DistributedDataParallel, by giving pycoll's communication hook to models without one."""

# No postponed annotations: DDP compares those of a hook with its own types.
import functools
import inspect
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.algorithms.join import Join

from ...base.threads import once
from .codec_option import Option, UseWatch
from .dynamo import not_compiled, not_traced

_OWN_HOOK_REASON = "it has a hook of its own; remove that one to use the option"
_DEFAULT_BUCKET_BYTES = 25 << 20
# With one of these arguments, the script has chosen its buckets, or DDP's constructor changes the module.
_KEEP_BUCKETS_ARGUMENTS = ("bucket_cap_mb_list", "mixed_precision", "delay_all_reduce_named_params")


class _ReplaceableHook:
    """The state of the one communication hook that DDP accepts, which forwards each bucket to `self.hook`.

    That attribute can be replaced, so a script can still register its own hook after PYCOLL_CODEC has installed one.
    """

    def __init__(self, hook: Any, model: Any, watch: UseWatch) -> None:
        self.hook = hook  # It takes a bucket, and returns a future.
        self.model, self.watch = weakref.ref(model), watch


def _forward_bucket(route: _ReplaceableHook, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
    if (model := route.model()) is not None:  # Only a bucket shows that DDP averages: a script may stay in no_sync().
        route.watch.note_model(model, model._module_parameters)
    return route.hook(bucket)


def install(option: Option, load: Callable[[], Any], watch: UseWatch) -> None:
    """Patches DistributedDataParallel to apply PYCOLL_CODEC. Call it once.

    If torch lacks an internal that the patch needs, it raises and leaves DDP unchanged.

    load: returns the module pycoll.torch.ddp.default_hook, which is imported lazily to keep `import torch` fast.
    """
    kind: Any = torch.nn.parallel.distributed.DistributedDataParallel
    construct, pre_forward, register = kind.__init__, kind._pre_forward, kind.register_comm_hook
    register_in_reducer, signature = dist._register_comm_hook, inspect.signature(construct)
    broadcast, make_join_hook = dist._broadcast_coalesced, kind.join_hook
    routes: weakref.WeakKeyDictionary[Any, _ReplaceableHook | None] = weakref.WeakKeyDictionary()
    connections: weakref.WeakValueDictionary[Any, Any] = weakref.WeakValueDictionary()
    # The models whose bucket size is pycoll's, with their own options and the parameters that they average.
    resized: weakref.WeakKeyDictionary[Any, tuple[dict[str, Any], torch.nn.Module]] = weakref.WeakKeyDictionary()

    def report_unchanged(model: Any, obstacle: str) -> None:
        watch.note_model(model, model._module_parameters)
        option.say_of_model("DistributedDataParallel", [model.process_group], f"stays as it is, since {obstacle}")

    def route_of(model: Any) -> _ReplaceableHook | None:
        if not (obstacle := _why_unsupported(model) or load().known_obstacle(model.process_group)):
            route = _ReplaceableHook(load().DefaultHook(model.process_group, option, connections), model, watch)
            with suppress(RuntimeError):  # Frameworks also register hooks in the reducer directly.
                register_in_reducer(model.reducer, route, _forward_bucket)
                return route
        report_unchanged(model, obstacle or _OWN_HOOK_REASON)
        return None

    def add_route(model: Any) -> None:
        if model not in routes:
            routes[model] = route_of(model)
        elif (route := routes[model]) and route.hook.plain.group is not model.process_group:
            route.hook = load().DefaultHook(model.process_group, option, connections)

    @functools.wraps(construct)
    def construct_with_buckets(self: Any, *args: Any, **kwargs: Any) -> None:
        arguments = signature.bind_partial(self, *args, **kwargs).arguments
        size = None
        if _may_choose_bucket_size(arguments) and isinstance(group := _group_of(arguments), dist.ProcessGroup):
            trained = [parameter for parameter in arguments["module"].parameters() if parameter.requires_grad]
            may_measure = arguments.get("init_sync", True)  # Only then is construction collective.
            size = kwargs["bucket_cap_mb"] = load().bucket_mib(group, option, trained, may_measure=may_measure)
        construct(self, *args, **kwargs)
        if size:  # The reducer has its size by now, and torch.compile would cut its graphs by this attribute.
            self.bucket_bytes_cap = _DEFAULT_BUCKET_BYTES
            options = {name: value for name, value in arguments.items() if isinstance(value, bool | int)}
            resized[self] = options, _averaged_parameters(self)

    def restore_buckets(model: Any) -> None:
        """Restores DDP's default bucket size, so a script's own hook gets the same buckets as without PYCOLL_CODEC.

        DDP's reducer cannot be resized, so a new one is built.
        """
        plain, (options, averaged) = object.__new__(kind), resized.pop(model)
        options |= {"init_sync": False, "static_graph": model.static_graph}
        with torch.inference_mode(False), _requiring_grad(averaged):
            construct(plain, averaged, process_group=model.process_group, **options)
        names = [name for name in vars(plain) if name in ("reducer", "logger") or "bucket" in name]
        vars(model).update({name: vars(plain)[name] for name in names})

    @functools.wraps(pre_forward)
    def hook_and_forward(self: Any, /, *inputs: Any, **kwargs: Any) -> Any:
        if not torch.compiler.is_dynamo_compiling() and torch.is_grad_enabled():
            add_route(self)
        return pre_forward(self, *inputs, **kwargs)

    @functools.wraps(make_join_hook)
    def join_hook(self: Any, **kwargs: Any) -> Any:
        add_route(self)  # A rank without any input runs no forward pass, but answers the others' buckets.
        watch_joins()
        return make_join_hook(self, **kwargs)

    @once
    def watch_joins() -> None:
        notify = Join.notify_join_context

        @functools.wraps(notify)
        def notify_join_context(joinable: Any) -> Any:
            work = notify(joinable)
            if work and isinstance(joinable, kind) and (route := routes.get(joinable)):
                route.hook.plain.active_ranks = None if joinable._divide_by_initial_world_size else work
            return work

        Join.notify_join_context = staticmethod(not_traced(notify_join_context))  # type: ignore[method-assign]

    @functools.wraps(register)
    def register_comm_hook(self: Any, state: object, hook: Callable[..., Any]) -> None:
        if self in resized and self not in routes:
            restore_buckets(self)
        if (route := routes.get(self)) is None:
            return register(self, state, hook)
        self._check_comm_hook(hook)
        route.hook, routes[self] = functools.partial(hook, state), None
        return report_unchanged(self, _OWN_HOOK_REASON)

    kind.__init__, kind._pre_forward = construct_with_buckets, not_compiled(hook_and_forward)
    kind.register_comm_hook, kind.join_hook = register_comm_hook, join_hook
    replace_state_broadcast(broadcast, load)


def replace_state_broadcast(broadcast: Callable[..., None], load: Callable[[], Any]) -> None:
    """Replaces `broadcast`, which is dist._broadcast_coalesced, by one that skips what all ranks have already.

    torch uses it for a model's weights and buffers, and nothing else. load: as for install().
    """

    def broadcast_state(process_group: Any, tensors: list[torch.Tensor], buffer_size: int, src: int = 0) -> None:
        if torch.compiler.is_dynamo_compiling() or not tensors:
            return broadcast(process_group, tensors, buffer_size, src)
        load().broadcast_state(process_group, tensors, lambda some: broadcast(process_group, some, buffer_size, src))
        return None

    dist._broadcast_coalesced = not_compiled(broadcast_state)


def _averaged_parameters(model: Any) -> torch.nn.Module:
    """Returns a new Module that holds only the parameters whose gradients a newly constructed DDP model averages.

    The Module keeps that set of parameters, even if the script later changes its own model.
    """
    averaged, module = set(model._build_params_for_reducer()[0]), torch.nn.Module()
    module._parameters.update((name, each) for name, each in model.module.named_parameters() if each in averaged)
    return module


@contextmanager
def _requiring_grad(module: torch.nn.Module) -> Iterator[None]:
    """Makes all parameters require gradients within the block, since DDP's constructor would leave out frozen ones."""
    frozen = [parameter for parameter in module.parameters() if not parameter.requires_grad]
    module.requires_grad_()
    try:
        yield
    finally:
        for parameter in frozen:
            parameter.requires_grad_(False)


def _group_of(arguments: dict[str, Any]) -> Any:
    if (mesh := arguments.get("device_mesh")) is not None:
        return mesh.get_group() if mesh.ndim == 1 else None
    return arguments.get("process_group") or dist.group.WORLD


def _may_choose_bucket_size(arguments: dict[str, Any]) -> bool:
    module = arguments.get("module")
    if not isinstance(module, torch.nn.Module) or not dist.is_initialized():
        return False  # DDP will say what is wrong.
    return not (
        "bucket_cap_mb" in arguments
        or any(map(arguments.get, _KEEP_BUCKETS_ARGUMENTS))
        or _has_sparse_gradients(module)
    )


def _has_sparse_gradients(module: torch.nn.Module) -> bool:
    return any(getattr(each, "sparse", False) is True for each in module.modules())


def _why_unsupported(model: Any) -> str:
    if getattr(model, "_comm_hooks", None):
        return _OWN_HOOK_REASON
    if getattr(model, "_use_python_reducer", False) or not hasattr(model, "reducer"):
        return "it does not use the reducer that takes hooks"
    if _has_sparse_gradients(model.module):
        return "it has sparse gradients; give its embeddings sparse=False to use the option"
    return "it has one rank" if dist.get_world_size(model.process_group) == 1 else ""
