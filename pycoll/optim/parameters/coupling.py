"""Tests whether an optimizer can step parts of a model independently, as sharding and parameter servers require."""

import copy
import inspect
from collections.abc import Callable
from typing import Any

import torch

from ...errors import InvalidArgument
from ...runtime.monitor.torch_hooks import uncounted

optim = torch.optim
# These update an element from its own value, gradient and state alone. A subclass might not.
_ELEMENTWISE_OPTIMIZERS = {
    *(optim.SGD, optim.Adam, optim.AdamW, optim.NAdam, optim.RAdam, optim.Adamax, optim.SparseAdam),
    *(optim.Adagrad, optim.Adadelta, optim.RMSprop, optim.Rprop, optim.ASGD),
}
_TRIAL_GROUPS, _TRIAL_TENSORS, _TRIAL_LENGTH, _TRIAL_STEPS = 4, 3, 6, 12  # The tensors are per group.
# Vector kernels round differently from scalar ones. The tolerances apply to a tensor's change, and to each weight.
_RELATIVE_TOLERANCE, _ABSOLUTE_TOLERANCE = 1e-5, 1e-7

#: Takes the number of a tensor and the tensor. Returns what one rank steps of it, if anything.
Part = Callable[[int, torch.Tensor], "torch.Tensor | None"]


def is_elementwise(optimizer: torch.optim.Optimizer) -> bool:
    """Returns whether the optimizer is one of torch's elementwise ones, whose parameters may be cut anywhere."""
    return type(optimizer) in _ELEMENTWISE_OPTIMIZERS


def check_separable(caller: str, optimizer: torch.optim.Optimizer, remedy: str, if_unknown: str | None = "") -> None:
    """Raises InvalidArgument if the optimizer's update of one parameter depends on other parameters.

    An unknown optimizer is tested by a trial run on small tensors.

    remedy: advice for the error message.
    if_unknown: text appended to `remedy` if the trial is inconclusive, or None to accept the optimizer in that case.
    """
    name, groups = type(optimizer).__name__, optimizer.param_groups
    if is_elementwise(optimizer):
        return
    if isinstance(optimizer, optim.LBFGS):
        cause = "looks at all parameters at once"
    elif any(isinstance(d := group.get("d"), float) and 0 < d < 1 for group in groups):  # Adafactor's is 1 or more.
        cause = "estimates one step size from all parameters"
    elif any(group.get("max_grad_norm") for group in groups):
        cause = "clips by the norm of all gradients (max_grad_norm)"
    elif isinstance(whole := _run_reference_trial(optimizer), str):
        if if_unknown is None:
            return
        cause, remedy = f"{whole}, so its step of a parameter may depend on the others", remedy + if_unknown
    elif _differs_when_split(optimizer, whole, [lambda i, x: x if i % 2 else None, lambda i, x: None if i % 2 else x]):
        cause = "steps a parameter depending on the others"
    else:
        return
    raise InvalidArgument(f"{caller}: {name} {cause}, but each rank would see only a part of them; {remedy}")


def check_elementwise(caller: str, optimizer: torch.optim.Optimizer) -> None:
    """Raises InvalidArgument if a trial run shows that an element's update depends on the rest of its parameter."""
    halves: list[Part] = [lambda _, x: x.flatten().chunk(2)[0], lambda _, x: x.flatten().chunk(2)[-1]]
    if is_elementwise(optimizer) or isinstance(whole := _run_reference_trial(optimizer), str):
        return
    if _differs_when_split(optimizer, whole, halves):
        raise InvalidArgument(
            f'{caller}: {type(optimizer).__name__} needs whole parameters, which split="elements" cuts; leave split out'
        )


def rebuild(optimizer: torch.optim.Optimizer, groups: list[dict[str, Any]]) -> torch.optim.Optimizer:
    """Returns a new optimizer with the class and options of `optimizer`, for the parameter groups `groups`.

    It has no state. Errors of the class's constructor propagate.
    """
    kind = type(optimizer)
    attributes = {name: value for name, value in vars(optimizer).items() if _is_plain(value)}
    known = attributes | optimizer.defaults
    _, *arguments = inspect.signature(kind).parameters.values()
    needed = {each.name: known[each.name] for each in arguments if each.default is each.empty and each.name in known}
    other = kind(groups, **needed)
    vars(other).update(attributes)  # Some classes keep options there.
    other.defaults.update(optimizer.defaults)
    uncounted.add(other)
    return other


def options_of(group: dict[str, Any]) -> dict[str, Any]:
    """Returns a parameter group's options, without its parameters."""
    return {key: value for key, value in group.items() if key not in ("params", "param_names")}


def _is_plain(value: Any) -> bool:
    if isinstance(value, tuple):
        return all(map(_is_plain, value))
    return value is None or isinstance(value, (int, float, str))


def _run_reference_trial(optimizer: torch.optim.Optimizer) -> list[torch.Tensor] | str:
    """Returns how a trial run without any split changes the test tensors, as a reference for split runs.

    If the run fails or is not reproducible, returns a text that says so.
    """
    try:
        first, second = (_run_trial(optimizer, lambda _, x: x) for _ in range(2))
    except Exception as error:
        return f"fails in a trial on small tensors ({error!r})"
    return first if _are_close(second, first) else "ends each trial otherwise, as with random numbers"


def _differs_when_split(optimizer: torch.optim.Optimizer, whole: list[torch.Tensor], parts: list[Part]) -> bool:
    """Returns whether separate optimizers, one for each of `parts`, fail to reproduce the unsplit result `whole`."""
    try:
        return not all(
            _are_close(_run_trial(optimizer, part), [part(*each) for each in enumerate(whole)]) for part in parts
        )
    except Exception:  # The optimizer runs only with all tensors.
        return True


def _are_close(got: list[torch.Tensor], wanted: list[Any]) -> bool:
    pairs = zip(got, (each for each in wanted if each is not None), strict=True)
    return all(
        torch.dist(one, other) <= _RELATIVE_TOLERANCE * other.norm() + _ABSOLUTE_TOLERANCE * one.numel() ** 0.5
        for one, other in pairs
    )


def _run_trial(optimizer: torch.optim.Optimizer, part: Part) -> list[torch.Tensor]:
    """Runs a copy of the optimizer on small test tensors, and returns how they changed.

    The gradients are random, and of very different magnitudes.

    part: given a tensor's index and the tensor, returns the part of it to optimize, or None to leave it out.
    """
    generator = torch.Generator().manual_seed(0)

    def draw(*shape: int) -> torch.Tensor:
        return torch.randn(shape, generator=generator, dtype=torch.float32, device="cpu")

    groups, stepped, number = [], [], 0
    for group in optimizer.param_groups[:_TRIAL_GROUPS]:
        groups.append({**copy.deepcopy(options_of(group)), "params": []})
        if group.get("lr") == 0:  # A warm-up has begun.
            groups[-1]["lr"] = group.get("initial_lr") or 1e-3
        for parameter in group["params"][:_TRIAL_TENSORS]:
            shape = [min(length, _TRIAL_LENGTH) or 1 for length in parameter.shape]
            first, trend = 0.1 * draw(*shape), draw(*shape)
            gradients = [(trend + draw(*shape)) * 30 ** draw() for _ in range(_TRIAL_STEPS)]
            if (own := part(number, first)) is not None:
                groups[-1]["params"].append(tensor := own.clone().requires_grad_())
                stepped.append((tensor, own, [part(number, gradient) for gradient in gradients]))
            number += 1
    if not stepped:
        return []
    other = rebuild(optimizer, groups)
    getattr(other, "train", lambda: None)()  # Schedule-free optimizers step only then.
    for step in range(_TRIAL_STEPS):
        for tensor, _, own_gradients in stepped:
            tensor.grad = own_gradients[step]
        other.step()
    return [tensor.detach() - own for tensor, own, _ in stepped]
