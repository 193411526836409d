"""Module hooks that pycoll's optimizers install, and that stay out of copies, pickles and exports of the model.

Scripts copy, pickle and export a model between steps. With a hook from register_forward_pre_hook(), pickle and
torch.jit.script would fail. So a module's dict of hooks is patched to omit pycoll's hooks when it is pickled, and from
values(), which TorchScript compiles. torch still runs the hooks, since it reads the dict by items().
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
_KEY_PREFIX = "pycoll "  # torch's own keys are numbers.


def add_hook(hooks: Any, hook: Callable[..., None]) -> None:
    """Inserts `hook` at the front of `hooks`, which is GLOBAL_HOOKS or one of a module's dicts of forward hooks."""
    key = f"{_KEY_PREFIX}{id(hook)}"  # With another key in each step, torch.compile would compile again.
    hooks[key] = hook
    hooks.move_to_end(key, last=False)  # The script's own hooks may read the weights.
    if hooks is GLOBAL_HOOKS:
        _silence_global_hook_warning()
    else:
        hooks.__reduce_ex__ = lambda protocol: _program_hooks(hooks).__reduce_ex__(protocol)
        hooks.values = functools.partial(_program_hook_values, hooks)


@not_compiled
def remove_hook(hooks: Any, hook: Callable[..., None]) -> None:
    """Removes a hook from a dict of hooks, if it is there."""
    if hooks.pop(f"{_KEY_PREFIX}{id(hook)}", None) and (not hooks or len(_program_hooks(hooks)) == len(hooks)):
        vars(hooks).clear()


def has_gradient_hook(parameter: torch.Tensor) -> bool:
    """Whether the script has given the parameter a hook, which may change the gradient before it is averaged."""
    hooks = (parameter._backward_hooks or {}) | (parameter._post_accumulate_grad_hooks or {})
    modules = (getattr(getattr(hook, "func", hook), "__module__", None) or "" for hook in hooks.values())
    return not all(module.startswith("pycoll.") for module in modules)


@not_compiled
def _program_hooks(hooks: Any) -> OrderedDict[Any, Any]:
    return OrderedDict(item for item in list(hooks.items()) if not str(item[0]).startswith(_KEY_PREFIX))


@not_compiled
def _program_hook_values(hooks: Any) -> Any:
    return _program_hooks(hooks).values()


@once
def _silence_global_hook_warning() -> None:
    """Patches torch so that a compiled module does not warn that pycoll's global hooks also run for its wrapper.

    pycoll's hooks are meant to run for the wrapper too. The script's own global hooks still cause the warning.
    """
    if original := getattr(torch.nn.modules.module, "_has_any_global_hook", None):

        @not_compiled
        @functools.wraps(original)
        def has_any_global_hook() -> Any:
            found = original()
            return _program_hooks(found) if found is GLOBAL_HOOKS else found

        torch.nn.modules.module._has_any_global_hook = has_any_global_hook
