"""PYCOLL_CODEC: finds the models of FSDP2 without importing it, which would add seconds to `import torch`."""

from __future__ import annotations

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

_MODULE = "torch.distributed.fsdp._fully_shard._fsdp_state"


def install(load: Callable[[], Any], option: Option, watch: UseWatch) -> None:
    """To be called once. load: returns the module pycoll.torch.fsdp.default_fsdp.

    A model is set up in a backward pass in which all its ranks meet, since one replica may run other passes by itself.
    """
    insert, done = _composable_state._insert_module_state, weakref.WeakSet[Any]()
    connections: weakref.WeakValueDictionary[Any, Any] = weakref.WeakValueDictionary()

    def set_up(states: list[Any]) -> bool:
        """Returns whether nothing is left to do for this root and the modules below it."""
        groups, root = [group for state in states for group in param_groups_of(state)], states[0]
        if not any(map(_meets_all_ranks, groups)):
            return not groups
        if not hasattr(root, "_pycoll_setup"):
            model = root._modules[0] if len(root._modules) == 1 else torch.nn.ModuleList(root._modules)
            root._pycoll_setup = load().Setup(model, option, connections)
        return bool(root._pycoll_setup.begin_pass())

    @once
    def patch(kind: Any) -> None:
        if (plain := getattr(kind, "_pre_backward", None)) is None:
            return warn_unsupported("detect FSDP2's backward pass", "PYCOLL_CODEC does not compress its gradients")

        @functools.wraps(plain)
        def pre_backward(self: Any, *given: Any) -> Any:
            watch.note_model()
            context = self._state_ctx
            # The first module of a pass queues that callback.
            if context not in done and not context.post_backward_final_callback_queued and set_up(context.all_states):
                done.add(context)
            return plain(self, *given)

        kind._pre_backward = not_traced(pre_backward)
        return None

    def insert_and_patch(module: Any, state: Any) -> None:
        if _MODULE in sys.modules:
            patch(sys.modules[_MODULE].FSDPState)
        insert(module, state)

    if _MODULE in sys.modules:
        patch(sys.modules[_MODULE].FSDPState)
    else:
        _composable_state._insert_module_state = insert_and_patch


def _meets_all_ranks(group: Any) -> bool:
    has_replicas = hasattr(group.mesh_info, "replicate_process_group")
    return bool(group.reduce_grads and (group.all_reduce_grads or not has_replicas))
