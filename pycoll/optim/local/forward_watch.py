"""Detects the start of a training step by forward hooks, since torch does not tell an optimizer about it."""

import weakref
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch

from ...runtime.torch_internals.dynamo import not_compiled
from ...runtime.torch_internals.module_hooks import GLOBAL_HOOKS, add_hook, remove_hook


class ForwardWatch:
    """Calls the bound method `on_forward` before the first training forward pass after each arm().

    Only passes through a module with a parameter from add() count. An optimizer does not know the model's modules, so a
    global forward hook searches for them, usually until the model's first call. From then on only those modules have a
    hook. It is removed when it has fired, and so costs the rest of the pass nothing.
    """

    def __init__(self, on_forward: Callable[[], None]) -> None:
        self._on_forward = weakref.WeakMethod(on_forward)
        self._parameters: dict[int, torch.Tensor] = {}  # All of these are keyed by id.
        self._parameters_without_module: dict[int, torch.Tensor] = {}  # Their modules have not been found yet.
        self._searched_modules: weakref.WeakValueDictionary[int, torch.nn.Module] = weakref.WeakValueDictionary()
        self._modules: weakref.WeakValueDictionary[int, torch.nn.Module] = weakref.WeakValueDictionary()
        self._search_hook, self._module_hook = _as_hook(self._search), _as_hook(self._on_pre_forward)
        self._is_armed = self._has_missed_forward = self._saw_eval_mode = self._trains_in_eval_mode = False
        self.is_blind = False  # The last step called no module, or only inside a compiled function.
        weakref.finalize(self, remove_hook, GLOBAL_HOOKS, self._search_hook)
        weakref.finalize(self, _unhook, self._modules, self._module_hook)

    def add(self, parameters: Iterable[torch.Tensor]) -> None:
        """Adds parameters to watch."""
        self._parameters |= {id(parameter): parameter for parameter in parameters}
        self._start_search()

    def arm(self) -> None:
        """Installs the hooks that report the next forward pass."""
        if not self._is_armed:
            self._is_armed, self._saw_eval_mode = True, False
            for module in self._modules.values():
                add_hook(module._forward_pre_hooks, self._module_hook)

    def disarm(self) -> None:
        """Removes the hooks that arm() has installed."""
        self._is_armed = False
        _unhook(self._modules, self._module_hook)

    def close(self) -> None:
        """Removes all hooks."""
        self.disarm()
        self._stop_searching(self._parameters.values())

    def end_step(self) -> None:
        """Decides whether the next step must search for the modules again, and installs the forward hooks."""
        if self._has_missed_forward:  # The script may have compiled its model, or have set the gradients by itself.
            self._start_search()
        else:  # A parameter that has got its gradient without a call of a module needs no hook, nor does a frozen one.
            self._stop_searching(
                [p for p in self._parameters_without_module.values() if p.grad is not None or not p.requires_grad]
            )
        self._has_missed_forward = False
        self.arm()

    def note_miss(self) -> None:
        """Records a step whose forward pass the hooks have missed."""
        if not any(parameter.requires_grad for parameter in self._parameters.values()):
            return
        self._trains_in_eval_mode |= self._saw_eval_mode
        self._has_missed_forward, self.is_blind = True, not self._saw_eval_mode

    def _start_search(self) -> None:
        self._parameters_without_module = dict(self._parameters)
        self._searched_modules.clear()
        add_hook(GLOBAL_HOOKS, self._search_hook)

    def _stop_searching(self, parameters: Iterable[torch.Tensor]) -> None:
        for parameter in parameters:
            self._parameters_without_module.pop(id(parameter), None)
        if not self._parameters_without_module:
            remove_hook(GLOBAL_HOOKS, self._search_hook)

    def _search(self, module: torch.nn.Module, *_: Any) -> None:
        if not torch.is_grad_enabled():
            return
        if id(module) not in self._searched_modules:
            self._searched_modules.update({id(part): part for part in module.modules()})
            self._watch_module(module)
            self.is_blind &= id(module) not in self._modules
        if id(module) in self._modules:
            self._on_pre_forward(module)
            if not self._is_armed:
                self._stop_searching(module.parameters())

    def _watch_module(self, module: torch.nn.Module) -> None:
        """Hooks a module with watched parameters, and its submodules, since a later step may call only one of them."""
        if any(id(parameter) in self._parameters for parameter in module.parameters()):
            self._modules[id(module)] = module
            if self._is_armed:
                add_hook(module._forward_pre_hooks, self._module_hook)
            for child in module.children():
                if not isinstance(child, torch.nn.TransformerEncoderLayer):  # A hook disables its fast inference.
                    self._watch_module(child)

    def _on_pre_forward(self, module: torch.nn.Module, *_: Any) -> None:
        if not torch.is_grad_enabled():
            return
        # Some scripts evaluate without no_grad(), and others never call train().
        if not (module.training or self._trains_in_eval_mode):
            self._saw_eval_mode = True
        elif self._is_armed and self._trains_watched_parameter(module) and (on_forward := self._on_forward()):
            self.is_blind = False
            on_forward()

    def _trains_watched_parameter(self, module: torch.nn.Module) -> bool:
        """Returns whether the module trains a watched parameter.

        No step follows the call of a frozen module, such as a critic in the loss of its generator.
        """
        return any(parameter.requires_grad and id(parameter) in self._parameters for parameter in module.parameters())


def _as_hook(method: Callable[..., None]) -> Callable[..., None]:
    """Returns a hook that holds the bound method weakly, and does nothing inside a compiled function."""
    reference = weakref.WeakMethod(method)

    @not_compiled
    def hook(*args: Any) -> None:
        if not torch.compiler.is_compiling() and (live := reference()):
            live(*args)

    return hook


def _unhook(modules: Mapping[int, torch.nn.Module], hook: Callable[..., None]) -> None:
    for module in modules.values():
        remove_hook(module._forward_pre_hooks, hook)
