"""Hooks that tell an optimizer with delay=1 when the script trains, evaluates or saves the model."""

import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch.utils._pytree import tree_leaves

from ...runtime.torch_internals.module_hooks import add_hook, add_state_hook, remove_hook, remove_state_hook
from ..local.forward_watch import ForwardWatch, as_hook
from .weights import TrialWeights


class ModelWatch(ForwardWatch):
    """Puts the trial weights into the model from the start of a training forward pass to the end of its backward pass.

    The trial weights are this rank's prediction of the weights after the delayed update.

    on_read: a bound method, which is called before the model is evaluated, saved, loaded or copied.
    """

    def __init__(self, weights: TrialWeights, on_read: Callable[[], None]) -> None:
        super().__init__(self._begin_pass)
        self._weights, self._on_read = weights, weakref.WeakMethod(on_read)
        self._state_hook, self._output_hook = as_hook(self._notify_read), as_hook(self._watch_output)
        self._modules_with_output_hook: weakref.WeakSet[torch.nn.Module] = weakref.WeakSet()
        self.has_seen_pass = False  # in this step
        #: A pass has begun with the trial weights, and no backward pass has reached it.
        self.lacks_backward = False
        self._is_first_output = False

    def end_passes(self) -> None:
        """Puts the weights that all ranks share back into the model, and hooks the next forward pass."""
        for module in self._modules_with_output_hook:
            remove_hook(module._forward_hooks, self._output_hook)
        self._modules_with_output_hook.clear()
        self.arm()
        self._weights.use_shared()

    def end_step(self) -> None:
        super().end_step()
        self.has_seen_pass = False

    def close(self) -> None:
        for module in self._modules.values():
            remove_state_hook(module, self._state_hook)
        super().close()
        self._modules.clear()

    def _watch_module(self, module: torch.nn.Module) -> None:
        super()._watch_module(module)
        if id(module) in self._modules:
            add_state_hook(module, self._state_hook)

    def _on_pre_forward(self, module: torch.nn.Module, *_: Any) -> None:
        if self._is_armed and not (torch.is_grad_enabled() and (module.training or self._trains_in_eval_mode)):
            self._notify_read()
        was_trial = self._weights.is_trial
        super()._on_pre_forward(module)
        if self._weights.is_trial and not was_trial:
            self._is_first_output = True
            self._modules_with_output_hook.add(module)
            add_hook(module._forward_hooks, self._output_hook)

    def _notify_read(self, *_: Any) -> None:
        if on_read := self._on_read():
            on_read()

    def _begin_pass(self) -> None:
        self.disarm()
        self.has_seen_pass = True
        self._weights.use_trial()

    def _watch_output(self, _module: torch.nn.Module, _input: Any, output: Any) -> None:
        is_first, self._is_first_output = self._is_first_output, False
        hook = as_hook(self._begin_first_backward if is_first else self._begin_backward)
        for tensor in tree_leaves(output):
            if isinstance(tensor, torch.Tensor) and tensor.grad_fn:
                tensor.register_hook(hook)
                self.lacks_backward |= is_first

    def _begin_first_backward(self, gradient: torch.Tensor) -> None:
        self.lacks_backward = False
        self._begin_backward(gradient)

    def _begin_backward(self, _: torch.Tensor) -> None:
        self.disarm()
        self._weights.use_trial()  # An earlier backward pass may have ended.
        if not torch.is_grad_enabled():  # With create_graph=True, another one follows.
            torch.autograd.Variable._execution_engine.queue_callback(self.end_passes)
