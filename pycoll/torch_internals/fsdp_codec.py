"""PYCOLL_CODEC: finds the models of FSDP2 without importing it, which would add seconds to `import torch`."""

from __future__ import annotations

import functools
import sys
import weakref
from collections.abc import Callable
from typing import Any

from torch.distributed import _composable_state

from . import warn_unsupported
from .codec_option import UseWatch
from .dynamo import not_traced

_MODULE = "torch.distributed.fsdp._fully_shard._fsdp_state"


def install(compress: Callable[[Any], None], watch: UseWatch) -> None:
    """To be called once. compress: gets each root module in its first backward pass.

    That is collective, while one replica may run a forward pass by itself.
    """
    insert, seen = _composable_state._insert_module_state, weakref.WeakSet[Any]()

    @functools.cache
    def patch(kind: Any) -> None:
        if (plain := getattr(kind, "_pre_backward", None)) is None:
            return warn_unsupported("detect FSDP2's backward pass", "PYCOLL_CODEC does not compress its gradients")

        @functools.wraps(plain)
        def pre_backward(self: Any, *given: Any) -> Any:
            watch.note_model()
            if (root := self._state_ctx.all_states[0]) not in seen:
                seen.add(root)
                compress(root._modules[0])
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
