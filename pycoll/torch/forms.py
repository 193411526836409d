"""The signatures that each method of torch's ProcessGroup accepts, and their conversion to the full signature.

The full signature, or long form, takes lists of tensors and an options object. A short form takes single tensors, and
plain arguments such as `root` in place of the options.
"""

from collections.abc import Sequence
from itertools import chain
from typing import Any, NamedTuple

import torch
from torch.distributed import distributed_c10d as c10d

_OPTION_FIELDS = {"root": "rootRank", "op": "reduceOp", "timeout": "timeout"}
_WRITTEN_IN_PLACE = {"reduce_", "scatter_", "alltoall_base_", "barrier", "send", "recv_", "recv_any_source_"}


class Parameter(NamedTuple):
    """A parameter of a process group's method.

    keywords: all names by which it can be passed, separated by spaces.
    depth: 0 for a tensor, 1 for a list of tensors, 2 for a list of such lists; None if it holds no tensors.
    """

    keywords: str
    depth: int | None
    default: Any = None


class Form(NamedTuple):
    """The signatures of one collective.

    names: the names of the process group's method, including aliases.
    operator: the collective's name in torch.ops.c10d.
    options: the class of its options object, or None if it takes none.
    short: the arguments that the short form takes in place of the options object, such as "root".
    """

    names: tuple[str, ...]
    operator: str
    parameters: tuple[Parameter, ...]
    options: Any = None
    short: tuple[str, ...] = ()

    def bind(self, given: Sequence[Any], named: dict[str, Any]) -> list[Any]:
        """Converts a call's arguments to the full signature's positional arguments, with the options object last.

        A value of None counts as not given. Raises TypeError for a missing or unexpected argument.
        """
        count = len(self.parameters)
        values, rest = [*given[:count], *[None] * (count - len(given))], given[count:]
        is_short = False
        for index, (keywords, depth, default) in enumerate(self.parameters):
            if values[index] is None:
                values[index] = next((named.pop(word) for word in keywords.split() if word in named), default)
                if values[index] is None:
                    raise TypeError(f"{self.names[0]}: got no {keywords.split()[0]}")
            is_short |= depth == 1 and isinstance(values[index], torch.Tensor)
        if is_short and self.short:
            values = [[value] for value in values]
        if self.options:
            values.append(self._bind_options(rest, named))
        if named or len(rest) > max(len(self.short), bool(self.options)):
            raise TypeError(f"{self.names[0]}: got arguments that it does not take: {list(named or rest)}")
        return values

    def tensors(self, values: list[Any]) -> list[torch.Tensor]:
        """Returns all tensors in `values`, the result of bind(), and replaces its tensor sequences with new lists.

        Raises TypeError if a value that should be a tensor is not one.
        """
        found = []
        for index, (_, depth, _) in enumerate(self.parameters):
            if depth == 0:
                found.append(values[index])
            elif depth == 1:
                values[index] = list(values[index])
                found += values[index]
            elif depth == 2:
                values[index] = list(map(list, values[index]))
                for each in values[index]:
                    found += each
        for value in found:
            if not isinstance(value, torch.Tensor):
                raise TypeError(f"{self.names[0]}: got a {type(value).__name__}, wanted a tensor")
        return found

    def versioned(self, values: list[Any]) -> list[torch.Tensor]:
        """Returns the CPU tensors in `values` whose autograd version counters Gloo would increment in this call.

        These are the tensors that Gloo copies into, or divides to compute a mean.
        """
        if self.operator in ("allreduce_", "reduce_") and values[-1].reduceOp == c10d.ReduceOp.AVG:
            tensors = values[0][:1]
        elif self.operator == "allreduce_":
            tensors = [tensor for tensor in values[0] if tensor.is_sparse]
        elif self.operator == "broadcast_":
            tensors = [tensor for index, tensor in enumerate(values[0]) if index != values[-1].rootTensor]
        elif self.operator in _WRITTEN_IN_PLACE:
            return []
        else:
            depth = self.parameters[0].depth
            tensors = [values[0]] if depth == 0 else values[0] if depth == 1 else list(chain(*values[0]))
        return [tensor for tensor in tensors if tensor.is_cpu]

    def _bind_options(self, rest: Sequence[Any], named: dict[str, Any]) -> Any:
        options = named.pop("opts", rest[0] if rest else None)
        if type(options) is self.options or hasattr(options, "asyncOp"):
            return options
        if options is not None and not self.short:
            raise TypeError(f"{self.names[0]}: got a {type(options).__name__}, wanted {self.options.__name__}")
        options = self.options()
        for index, word in enumerate(self.short):
            value = named.pop(word, rest[index] if index < len(rest) else None)
            if value is not None:
                setattr(options, _OPTION_FIELDS[word], value)
        return options


def _out_and_in(out_depth: int, in_depth: int) -> tuple[Parameter, ...]:
    return (
        Parameter("output outputs output_tensor output_tensors outputTensor output_lists", out_depth),
        Parameter("input inputs input_tensor input_tensors inputTensor input_list", in_depth),
    )


_TENSORS, _TAG = Parameter("tensors tensor", 1), Parameter("tag", None, 0)
_SIZES = Parameter("output_split_sizes", None, ()), Parameter("input_split_sizes", None, ())
_ALLGATHER, _REDUCE_SCATTER, _ALLTOALL = c10d.AllgatherOptions, c10d.ReduceScatterOptions, c10d.AllToAllOptions

FORMS = (
    Form(("allreduce",), "allreduce_", (_TENSORS,), c10d.AllreduceOptions, ("op", "timeout")),
    Form(("allreduce_coalesced",), "allreduce_coalesced_", (_TENSORS,), c10d.AllreduceCoalescedOptions),
    Form(("reduce",), "reduce_", (_TENSORS,), c10d.ReduceOptions, ("root", "op", "timeout")),
    Form(("reduce_scatter",), "reduce_scatter_", _out_and_in(1, 2), _REDUCE_SCATTER, ("op", "timeout")),
    Form(
        ("reduce_scatter_single", "_reduce_scatter_base"), "_reduce_scatter_base_", _out_and_in(0, 0), _REDUCE_SCATTER
    ),
    Form(
        ("reduce_scatter_single_coalesced", "reduce_scatter_tensor_coalesced"),
        "reduce_scatter_tensor_coalesced_",
        _out_and_in(1, 1),
        _REDUCE_SCATTER,
    ),
    Form(("broadcast",), "broadcast_", (_TENSORS,), c10d.BroadcastOptions, ("root", "timeout")),
    Form(("gather",), "gather_", _out_and_in(2, 1), c10d.GatherOptions, ("root", "timeout")),
    Form(("scatter",), "scatter_", _out_and_in(1, 2), c10d.ScatterOptions, ("root", "timeout")),
    Form(("allgather",), "allgather_", _out_and_in(2, 1), _ALLGATHER, ("timeout",)),
    Form(("allgather_coalesced",), "allgather_coalesced_", _out_and_in(2, 1), _ALLGATHER),
    Form(("all_gather_single", "_allgather_base"), "_allgather_base_", _out_and_in(0, 0), _ALLGATHER),
    Form(
        ("all_gather_single_coalesced", "allgather_into_tensor_coalesced"),
        "allgather_into_tensor_coalesced_",
        _out_and_in(1, 1),
        _ALLGATHER,
    ),
    Form(("alltoall",), "alltoall_", _out_and_in(1, 1), _ALLTOALL),
    Form(("all_to_all_single", "alltoall_base"), "alltoall_base_", _out_and_in(0, 0) + _SIZES, _ALLTOALL, ("timeout",)),
    Form(("barrier",), "barrier", (), c10d.BarrierOptions, ("timeout",)),
    Form(("send",), "send", (_TENSORS, Parameter("dst dstRank", None), _TAG)),
    Form(("recv",), "recv_", (_TENSORS, Parameter("src srcRank", None), _TAG)),
    Form(("recv_anysource",), "recv_any_source_", (_TENSORS, _TAG)),
)
