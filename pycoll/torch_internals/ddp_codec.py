"""PYCOLL_DDP_CODEC: a DistributedDataParallel without a communication hook gets pycoll's. See docs/torch.md."""

# No postponed annotations: DDP compares those of a hook with its own types.
import functools
import inspect
import weakref
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from ..environment.settings import ddp_codec
from .dynamo import not_compiled

VARIABLE = "PYCOLL_DDP_CODEC"
_BUCKET_MIB = 4  # DDP's 25 would start most of a small model's communication when the backward pass has ended.

Hook = Callable[[Any], Any]  # It takes a bucket, and returns a future.
#: Makes the hook for a process group and a codec. It also returns whether the hook announces itself.
MakeHook = Callable[[Any, str], tuple[Hook, bool]]


class _Route:
    """DDP takes one hook for good. This one passes buckets on, so that a script can still register its own later."""

    def __init__(self, hook: Hook) -> None:
        self.hook = hook


def _pass_on(route: _Route, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
    return route.hook(bucket)


def install(make_hook: MakeHook, say: Callable[[str], None]) -> None:
    """To be called once. Raises where it cannot take hold, and then leaves torch as it is."""
    if (codec := ddp_codec()) is None:
        return
    kind: Any = torch.nn.parallel.distributed.DistributedDataParallel
    construct, pre_forward, register = kind.__init__, kind._pre_forward, kind.register_comm_hook
    register_in_reducer, signature = dist._register_comm_hook, inspect.signature(construct)
    routes: weakref.WeakKeyDictionary[Any, _Route | None] = weakref.WeakKeyDictionary()

    def route_of(model: Any) -> _Route | None:
        obstacle, route, announces_itself = _obstacle(model), None, False
        if not obstacle:
            hook, announces_itself = make_hook(model.process_group, codec)
            try:
                register_in_reducer(model.reducer, route := _Route(hook), _pass_on)
            except RuntimeError:  # Frameworks also register hooks in the reducer directly.
                obstacle, route = "it has a hook of its own", None
        if dist.get_rank(model.process_group) == 0 and (obstacle or not announces_itself):
            result = f"stays as it is, since {obstacle}" if obstacle else "compresses its gradients"
            say(f"{VARIABLE} is {codec}: DistributedDataParallel {result}")
        return route

    @functools.wraps(construct)
    def construct_with_small_buckets(self: Any, *given: Any, **named: Any) -> None:
        arguments = signature.bind_partial(self, *given, **named).arguments
        if (
            "bucket_cap_mb" not in arguments
            and not arguments.get("bucket_cap_mb_list")
            and _wants_small_buckets(arguments, codec)
        ):
            named["bucket_cap_mb"] = _BUCKET_MIB
        construct(self, *given, **named)

    @functools.wraps(pre_forward)
    def hook_and_forward(self: Any, /, *inputs: Any, **named: Any) -> Any:
        if not torch.compiler.is_dynamo_compiling() and torch.is_grad_enabled() and self not in routes:
            routes[self] = route_of(self)
        return pre_forward(self, *inputs, **named)

    @functools.wraps(register)
    def register_comm_hook(self: Any, state: object, hook: Callable[..., Any]) -> None:
        if (route := routes.get(self)) is None:
            return register(self, state, hook)
        self._check_comm_hook(hook)
        route.hook, routes[self] = functools.partial(hook, state), None
        return None

    kind.__init__, kind._pre_forward = construct_with_small_buckets, not_compiled(hook_and_forward)
    kind.register_comm_hook = register_comm_hook


def _wants_small_buckets(arguments: dict[str, Any], codec: str) -> bool:
    """False where the model may end up without a codec, and then must run as it does without the variable."""
    module = arguments.get("module")
    if not isinstance(module, torch.nn.Module) or not dist.is_initialized():
        return False  # DDP will say what is wrong.
    if _has_sparse_gradients(module):
        return False
    is_on_gpu = any(parameter.is_cuda for parameter in module.parameters())
    return not (codec == "auto" and is_on_gpu) or dist.get_backend(arguments.get("process_group")) == "pycoll"


def _has_sparse_gradients(module: torch.nn.Module) -> bool:
    return any(getattr(each, "sparse", False) is True for each in module.modules())


def _obstacle(model: Any) -> str:
    if getattr(model, "_comm_hooks", None):
        return "it has a hook of its own"
    if getattr(model, "_use_python_reducer", False) or not hasattr(model, "reducer"):
        return "it does not use the reducer that takes hooks"
    if _has_sparse_gradients(model.module):
        return "it has sparse gradients"
    return "it has one rank" if dist.get_world_size(model.process_group) == 1 else ""
