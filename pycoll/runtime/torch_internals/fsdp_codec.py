"""Implements PYCOLL_CODEC for FSDP2 models, without importing FSDP2, which would add seconds to `import torch`."""

import functools
import sys
import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch.distributed import _composable_state

from ...base.threads import once
from . import warn_unsupported
from .codec_option import Option, UseWatch
from .dynamo import not_traced
from .fsdp import param_groups_of

_FSDP_STATE_MODULE = "torch.distributed.fsdp._fully_shard._fsdp_state"


def install(load: Callable[[], Any], option: Option, watch: UseWatch) -> None:
    """Patches FSDP2's backward pass to apply PYCOLL_CODEC. Call it once.

    Setting up compression is collective, and one replica may run unsynchronized passes alone. So the set-up waits for a
    backward pass that synchronizes gradients over all of the model's ranks. A pipeline schedule runs every backward
    pass without synchronization and then calls post_backward() to reduce, so post_backward() is patched too.

    load: returns the module pycoll.torch.fsdp.default_fsdp.
    """
    insert = _composable_state._insert_module_state
    connections: weakref.WeakValueDictionary[Any, Any] = weakref.WeakValueDictionary()
    # The roots whose last pass has not met all ranks, by the id() of the context that they share with their groups.
    deferred: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()

    def begin_pass(root: Any) -> None:
        groups = [group for state in root._state_ctx.all_states for group in param_groups_of(state)]
        if not any(map(_reduces_over_all_ranks, groups)):
            deferred[id(root._comm_ctx)] = root
            return
        deferred.pop(id(root._comm_ctx), None)
        if not hasattr(root, "_pycoll_setup"):
            watch.note_model(root, (each.sharded_param for group in groups for each in group.fsdp_params))
            model = root._modules[0] if len(root._modules) == 1 else torch.nn.ModuleList(root._modules)
            root._pycoll_setup = load().Setup(model, option, connections)
        root._pycoll_setup.begin_pass()

    @once
    def patch(module: Any) -> None:
        try:
            original_pre, original_post = module.FSDPState._pre_backward, module.FSDPParamGroup.post_backward
        except AttributeError:
            return warn_unsupported("detect FSDP2's backward pass", "PYCOLL_CODEC does not compress its gradients")

        @functools.wraps(original_pre)
        def pre_backward(self: Any, *args: Any) -> Any:
            if not self._state_ctx.post_backward_final_callback_queued:  # The first module of a pass queues it.
                begin_pass(self._state_ctx.all_states[0])
            return original_pre(self, *args)

        @functools.wraps(original_post)
        def post_backward(self: Any, *args: Any) -> Any:
            if _reduces_over_all_ranks(self) and (root := deferred.get(id(self.comm_ctx))):
                begin_pass(root)
            return original_post(self, *args)

        module.FSDPState._pre_backward = not_traced(pre_backward)
        module.FSDPParamGroup.post_backward = not_traced(post_backward)
        return None

    def insert_and_patch(module: Any, state: Any) -> None:
        if _FSDP_STATE_MODULE in sys.modules:
            patch(sys.modules[_FSDP_STATE_MODULE])
        insert(module, state)

    if _FSDP_STATE_MODULE in sys.modules:
        patch(sys.modules[_FSDP_STATE_MODULE])
    else:
        _composable_state._insert_module_state = insert_and_patch


def _reduces_over_all_ranks(group: Any) -> bool:
    has_replicas = hasattr(group.mesh_info, "replicate_process_group")
    return bool(group.reduce_grads and (group.all_reduce_grads or not has_replicas))
