"""Calls a model with a batch, and finds the logits or the loss in what it returns."""

import inspect
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import torch

from ...errors import InvalidArgument
from .samples import Batch, Samples


class Calls:
    """Calls the model and the loss for the batches of one client, and finds by trial the form of arguments they take.

    With data of the form (inputs, targets) and a loss function, the model and the loss are first called with the batch
    unchanged, as `augment` or the data gives it. If that raises, the call is repeated with a tuple or dict unpacked
    into arguments, or with the inputs in place of missing targets. The order matters: code that expects a tensor fails
    on a tuple, whereas code that expects a tuple may silently index a tensor. Likewise, for data given as dict(x=, y=),
    a function that fails on the separate x and y is called again with the whole dict.
    """

    def __init__(self, model: torch.nn.Module, samples: Samples, *, has_loss: bool) -> None:
        self._model, self._has_loss = model, has_loss
        self._tries_unchanged_batch, self._is_keyed = samples.is_pair and has_loss, samples.is_keyed
        # each function and form of input whose direct call has failed
        self._needs_fallback: set[tuple[int, object]] = set()

    def augment(self, function: Callable[[Any, Any], Batch], inputs: Any, targets: Any) -> Batch:
        def whole(batch: Any) -> Batch:
            batch, labels = function(batch, None)
            return batch["x"] if isinstance(batch, Mapping) else batch, batch["y"] if labels is None else labels

        return self._with_dict_fallback(function, partial(function, inputs, targets), whole, (inputs, targets))

    def forward(self, inputs: Any, targets: Any) -> Any:
        if not self._has_loss:
            return _forward(self._model, inputs, targets)
        call = partial(_forward, self._model, inputs)
        if self._tries_unchanged_batch and (isinstance(inputs, Mapping) or type(inputs) in (tuple, list)):
            call = partial(self._with_fallback, (id(self._model), type(inputs)), partial(self._model, inputs), call)
        return self._with_dict_fallback(self._model, call, partial(_forward, self._model), (inputs, targets))

    def score(self, function: Callable[[Any, Any], Any], outputs: Any, inputs: Any, targets: Any) -> Any:
        """Applies a loss or a metric to the outputs. For a batch without targets, the inputs serve as the targets."""
        applied = partial(_score, function, outputs)
        if targets is not None:
            return self._with_dict_fallback(function, partial(applied, targets), applied, (inputs, targets))
        if not self._tries_unchanged_batch:
            return applied(inputs)
        return self._with_fallback((id(function), type(None)), lambda: applied(None), lambda: applied(inputs))

    def _with_dict_fallback(
        self, function: object, direct: Callable[[], Any], whole: Callable[[Any], Any], batch: Batch
    ) -> Any:
        if not self._is_keyed:
            return direct()
        return self._with_fallback((id(function), "keys"), direct, lambda: whole({"x": batch[0], "y": batch[1]}))

    def _with_fallback(self, key: tuple[int, object], direct: Callable[[], Any], fallback: Callable[[], Any]) -> Any:
        if key in self._needs_fallback:
            return fallback()
        state = torch.get_rng_state()
        try:
            return direct()
        except Exception:
            torch.set_rng_state(state)  # The failed call must not change what dropout draws.
            result = fallback()
        self._needs_fallback.add(key)
        return result


def _forward(model: torch.nn.Module, inputs: Any, labels: Any = None) -> Any:
    """Calls the model, unpacking a dict or tuple `inputs` into arguments unless forward() takes it as one argument.

    Entries of a dict that the model does not take are left out.
    labels: the targets, for a model that computes its own loss.
    """
    is_dict, is_tuple = isinstance(inputs, Mapping), type(inputs) in (tuple, list)
    if not (is_dict or is_tuple) and labels is None:
        return model(inputs)
    names, required, kinds = _signature(model)
    takes_any = inspect.Parameter.VAR_KEYWORD in kinds
    args, kwargs = [inputs], {}
    if is_dict and set(required[:1]) <= inputs.keys() and (takes_any or inputs.keys() & names):
        args = []
        kwargs = {name: each for name, each in inputs.items() if name in names or (takes_any and name != "label")}
    elif is_tuple and not (isinstance(labels, list) and isinstance(inputs, list)):  # Detectors take two lists.
        args = list(inputs) if len(names) >= max(2, len(inputs)) or inspect.Parameter.VAR_POSITIONAL in kinds else args
    if labels is not None and not kwargs.keys() & {"labels", "label"}:
        free = [name for name in names[len(args) :] if name not in kwargs]
        if missing := [name for name in free if name in required]:
            kwargs[missing[0]] = labels
        elif "labels" in free or takes_any:
            kwargs["labels"] = labels
        elif free:
            kwargs[free[0]] = labels
    return model(*args, **kwargs)


def takes_argument(model: torch.nn.Module, name: str) -> bool:
    return name in _signature(model)[0]


def _signature(model: Any) -> tuple[list[str], list[str], set[Any]]:
    """Returns forward()'s parameter names, the names without a default, and the set of inspect's parameter kinds."""
    if isinstance(model, torch.jit.ScriptModule):
        declared = model.forward.schema.arguments[1:]
        return [each.name for each in declared], [each.name for each in declared if not each.has_default_value()], set()
    every = inspect.signature(model.forward).parameters.values()
    named = [each for each in every if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)]
    if not named and len(children := list(model.children())) == 1:  # A wrapper passes its arguments on.
        return _signature(children[0])
    required = [each.name for each in named if each.default is each.empty]
    return [each.name for each in named], required, {each.kind for each in every}


def logits_of(outputs: Any) -> Any:
    if type(outputs) is tuple:  # A loss may come before them.
        return next((each for each in outputs if getattr(each, "ndim", 0)), outputs)
    return outputs.get("logits", outputs) if isinstance(outputs, Mapping) else getattr(outputs, "logits", outputs)


def _score(function: Callable[[Any, Any], Any], outputs: Any, targets: Any) -> Any:
    """Applies a loss or a metric. torch's own losses take only tensors, so they get the outputs' logits."""
    plain = function.func if isinstance(function, partial) else function
    if not torch.is_tensor(outputs) and str(getattr(plain, "__module__", "")).startswith("torch.nn"):
        outputs = logits_of(outputs)
    return function(outputs, targets)


def own_loss(outputs: Any, targets: Any) -> torch.Tensor:
    """Returns the loss that the model has computed itself, from its outputs."""
    found = outputs.get("loss") if isinstance(outputs, Mapping) else getattr(outputs, "loss", outputs)
    for each in found if isinstance(found, (tuple, list)) else [found]:
        if isinstance(each, torch.Tensor) and each.ndim == 0:
            return each
    raise InvalidArgument(
        f"TorchClients: loss is None and the model returned a {type(outputs).__name__} without a scalar loss, wanted "
        "batches with 'labels', or a loss function"
    )
