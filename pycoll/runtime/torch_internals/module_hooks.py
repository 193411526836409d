"""Hooks of modules that belong to an optimizer, and so must not become part of the model.

Scripts copy, pickle and export a model between steps. With a hook of register_forward_pre_hook(), pickle and
torch.jit.script would fail. torch calls the items() of forward hooks, whereas TorchScript compiles their values().
"""

import functools
from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import torch

from ...base.threads import once
from .dynamo import not_compiled

#: The hooks that torch calls for every module.
GLOBAL_HOOKS = torch.nn.modules.module._global_forward_pre_hooks
_PREFIX = "pycoll "  # torch's own keys are numbers.


def add_hook(hooks: Any, hook: Callable[..., None], *, is_forward_hook: bool = True) -> None:
    """Puts it first in GLOBAL_HOOKS or in one of a module's dicts of hooks, since other hooks may read the weights."""
    key = f"{_PREFIX}{id(hook)}"  # With another key in each step, torch.compile would compile again.
    hooks[key] = hook
    hooks.move_to_end(key, last=False)
    if hooks is GLOBAL_HOOKS:
        _exempt_from_warning()
        return
    hooks.__reduce_ex__ = lambda protocol: _of_program(hooks).__reduce_ex__(protocol)
    if is_forward_hook:
        hooks.values = functools.partial(_values, hooks)


@not_compiled
def remove_hook(hooks: Any, hook: Callable[..., None]) -> None:
    """Does nothing if it is not there."""
    if hooks.pop(f"{_PREFIX}{id(hook)}", None) and (not hooks or len(_of_program(hooks)) == len(hooks)):
        vars(hooks).clear()


def has_gradient_hook(parameter: torch.Tensor) -> bool:
    """Whether the script has given it a hook, by which it may change the gradient before that is averaged."""
    hooks = (parameter._backward_hooks or {}) | (parameter._post_accumulate_grad_hooks or {})
    modules = (getattr(getattr(hook, "func", hook), "__module__", None) or "" for hook in hooks.values())
    return not all(module.startswith("pycoll.") for module in modules)


@not_compiled
def _of_program(hooks: Any) -> OrderedDict[Any, Any]:
    return OrderedDict(item for item in list(hooks.items()) if not str(item[0]).startswith(_PREFIX))


@not_compiled
def _values(hooks: Any) -> Any:
    return _of_program(hooks).values()


@once
def _exempt_from_warning() -> None:
    """A compiled module warns that global hooks also run for its wrapper, which is what ours are there to find."""
    if original := getattr(torch.nn.modules.module, "_has_any_global_hook", None):

        @not_compiled
        @functools.wraps(original)
        def has_any_global_hook() -> Any:
            found = original()
            return _of_program(found) if found is GLOBAL_HOOKS else found

        torch.nn.modules.module._has_any_global_hook = has_any_global_hook
