"""The allreduce for low-rank codecs such as PowerSGD, which consists of several allreduces of the C++ core.

The caller's thread computes between these allreduces, and all ranks must start them in the same order. Ranks may call
wait() at different points, so a public call finishes before it returns, even with wait=False.
"""

from typing import Any

from ..errors import Error, InvalidArgument
from ..runtime.messages.agreement import agreement
from .earlier import await_users
from .encoding import encoders_of


class EndedWork:
    """The Work that a call with wait=False returns if the operation has already succeeded or failed."""

    def __init__(self, codec: object, result: Any, error: Error | None) -> None:
        self._codec, self._result, self._error = codec, result, error

    def __repr__(self) -> str:
        return f"<pycoll.Work allreduce with {self._codec!r}: {'failed' if self._error else 'done'}>"

    def done(self) -> bool:
        return True

    def wait(self, timeout: float | None = None) -> None:
        """Returns at once, or raises the operation's error if it failed."""
        if self._error:
            raise self._error

    synchronize = wait

    def exception(self) -> Error | None:
        return self._error

    def result(self) -> Any:
        """Returns the array, or list of arrays, with the result, or raises the operation's error."""
        self.wait()
        return self._result


def factored_allreduce(comm: Any, codec: Any, x: Any, out: Any, *, feedback: Any, wait: bool, **kwargs: Any) -> Any:
    """Implements Communicator.allreduce for a low-rank codec. kwargs: the arguments of options_for()."""
    options = options_for(comm, codec, **kwargs)
    arrays = codec.checked_inputs(comm.rank, x, out, feedback, options["op"])
    try:
        # This follows all earlier collectives, and raises a peer's refusal before the residual has changed.
        with agreement(comm, "allreduce", options["timeout"]) as facts:
            facts.update({"the codec": repr(codec), "the shape": str([tuple(array.shape) for array in arrays])})
            facts.update({name: str(value) for name, value in kwargs.items() if name != "timeout"})
        for array in arrays:
            if getattr(array, "is_cuda", False):
                await_users(comm, array, is_written=True)
        codec.allreduce(comm, x, out, feedback, True, **options)
    except Error as error:
        if wait:
            raise
        return EndedWork(codec, out, error)
    return out if wait else EndedWork(codec, out, None)


def options_for(
    comm: Any,
    codec: Any,
    *,
    op: str,
    algo: str | None = None,
    timeout: float | None = None,
    step: int | None = None,
    intra_node: bool = False,
) -> dict[str, Any]:
    """Returns the keyword arguments for a low-rank codec's allreduce().

    Raises InvalidArgument if PYCOLL_INVARIANT is set.
    """
    if comm._settings.invariant:
        raise InvalidArgument(f"allreduce: rank {comm.rank} got {codec!r}, wanted no codec with PYCOLL_INVARIANT=1")
    if algo == "direct" and comm.transport != "shm":
        algo = None  # Over a network it fits only the codec's short allreduces, where it is the default.
    options: dict[str, Any] = {"op": op, "algo": algo, "timeout": timeout}
    if codec.has_encoded_factors:
        options |= {"step": step, "intra_node": intra_node, "encoders": encoders_of(comm, intra_node=intra_node)}
    return options
