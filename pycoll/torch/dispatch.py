"""Makes the process group's methods accept all of torch's signatures, and use torch's dispatcher where needed.

A call goes through the dispatcher only if a dispatch mode or a tensor subclass must see it.
"""

from collections.abc import Callable
from functools import partial, wraps
from inspect import Parameter, signature
from typing import Any, cast

import torch
import torch.distributed as dist

from ..runtime.torch_internals import modes, operators
from ..runtime.torch_internals.dynamo import not_compiled, not_traced
from ..runtime.torch_internals.held_by_cpp import keep
from .forms import FORMS, Form
from .p2p import Messages
from .work import Work

BY_OPERATOR = {form.operator: form for form in FORMS}


class Dispatching(Messages, operators.Dispatchable):
    """A mixin that wraps each collective in FORMS, so that it accepts all of torch's signatures for it.

    The base classes' methods then get only the full signature (see forms.py), and tensors that have their own storage.
    """

    @not_compiled
    def boxed(self) -> Any:
        """Returns the group as a TorchScript object, the form in which torch.ops.c10d operators take it."""
        operators.register_kernels(list(BY_OPERATOR))
        boxed = dist.ProcessGroup.boxed(self)
        keep(cast("dist.ProcessGroup", self))
        return boxed

    def _run_operator(self, operator: str, arguments: list[Any], options: dict[str, Any]) -> Any:
        form = BY_OPERATOR[operator]
        if form.options:
            arguments.append(form.options())
            for field, value in options.items():
                setattr(arguments[-1], field, value)
        kernel = self._kernel_of(form.names[0], arguments)
        return modes.unobserved(self._run_form, form, kernel, arguments, modes.counts_writes())

    def _run_form(self, form: Form, kernel: Callable[..., Any], values: list[Any], counts_writes: bool) -> Any:
        work = kernel(*values)
        if isinstance(work, Work):  # It is not if another backend has the tensors' device.
            if work._parts:
                work._comm = self._comm
            # Gloo makes these two copies in wait(), which no mode encloses.
            if counts_writes or form.operator in ("_reduce_scatter_base_", "reduce_scatter_tensor_coalesced_"):
                self._increment_versions(form.versioned(values))
        return work

    def _increment_versions(self, tensors: Any) -> None:
        """Increments the tensors' autograd version counters as Gloo does, but only in a group that replaces Gloo.

        A program written for another backend may run the collective between a forward and its backward pass, where a
        new version would make autograd raise.
        """
        if self.replaces == "gloo":
            modes.increment_versions(tensors)

    def _kernel_of(self, name: str, arguments: list[Any]) -> Callable[..., Any]:
        return getattr(super(), name)


def _has_lazy_view(outputs: Any) -> bool:
    if isinstance(outputs, list):
        return any(map(_has_lazy_view, outputs))
    return isinstance(outputs, torch.Tensor) and (outputs.is_conj() or outputs.is_neg())


def _make_method(form: Form) -> Callable[..., Any]:
    direct = getattr(Messages, form.names[0])
    count = len(form.parameters)

    def observed(self: Dispatching, values: list[Any]) -> Any:
        # The dispatcher would hand the kernel a copy of a conjugated or negated view, and the result would be lost.
        if not modes.has_mode() or (form.operator != "send" and modes.unobserved(_has_lazy_view, values[0])):
            values = modes.awaited(values)  # Tensor parallelism gives such tensors so often that it saves the detour.
            if not modes.unobserved(any, map(modes.handles_operators, form.tensors(values))):
                return modes.unobserved(self._run_form, form, partial(direct, self), values, modes.counts_writes())
        return operators.dispatch(self, form.operator, values[:count], values[-1])

    @not_traced
    @wraps(direct)
    def call(self: Dispatching, *args: Any, **named: Any) -> Any:
        values = form.bind(args, named)
        if modes.is_ordinary(form.tensors(values)):
            work = self._run_form(form, partial(direct, self), values, modes.counts_writes())
        else:
            work = observed(self, values)
        if modes.graphs_await_tensors() and isinstance(work, Work):
            work._register()
        return work

    long_form = signature(direct)
    others = Parameter("rest", Parameter.VAR_POSITIONAL), Parameter("named", Parameter.VAR_KEYWORD)
    vars(call)["__signature__"] = long_form.replace(parameters=[*long_form.parameters.values(), *others])
    return call


for _form in FORMS:
    for _name in _form.names:
        setattr(Dispatching, _name, _make_method(_form))
