"""The base class of buckets, which receives gradients and detects changes to them before the step."""

import warnings
from abc import abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch

from ...comm import Communicator
from ...errors import Error
from ...runtime.membership.backup import ArrayBackups
from ...training.gradients.reducer import Reducer
from ..checks.model_wrappers import advice_for_trainer


def recast_error(name: str) -> Error:
    """Returns the error for a parameter whose type, shape or device has changed since its memory was allocated."""
    return Error(
        f"parameter '{name}' has changed its type or shape, or its device, since the optimizer was built; "
        "convert the model first, or close() the optimizer and build another"
    )


@dataclass
class Entry:
    """One parameter's place in a bucket."""

    name: str
    parameter: torch.Tensor
    view: torch.Tensor  # A view of the bucket's memory, with the parameter's shape and strides.
    ready: bool = False  # This round's gradient has arrived.
    present: bool = False  # Some rank had a gradient in the last round.
    densified: bool = False  # A sparse gradient has been seen.
    version: int = 0  # The gradient's version counter on arrival.
    original: torch.Tensor | None = None  # The tensor that the gradient arrived in, if a round may be repeated.

    def __post_init__(self) -> None:
        self.place(self.view)

    def place(self, view: torch.Tensor) -> None:
        """Sets the entry's part of the bucket's memory."""
        self.view, self._alias, self.address = view, view.detach(), view.data_ptr()

    def fill(self) -> bool:
        """Copies the gradient into the bucket. If the parameter has none, writes zeros and returns False."""
        # Module.to() assigns to grad.data, which detaches it from the bucket.
        if self.view.data_ptr() != self.address:
            self.view = self._alias.detach()
        grad = self.parameter.grad
        if grad is None:
            self.view.zero_()
            return False
        if grad is not self.view:
            if grad.dtype != self.view.dtype or grad.shape != self.view.shape or grad.is_cuda != self.view.is_cuda:
                raise recast_error(self.name)
            self.view.copy_(self.dense(grad.detach()) if grad.requires_grad or grad.is_sparse else grad)
            if grad.is_cuda and not grad.is_sparse:
                # It is freed now, and may belong to another stream.
                grad.record_stream(torch.cuda.current_stream(grad.device))
            self.parameter.grad = self.view
        return True

    def dense(self, grad: torch.Tensor) -> torch.Tensor:
        """Returns the gradient as a dense tensor, and warns the first time that it is sparse."""
        if not grad.is_sparse:
            return grad
        if not self.densified:
            self.densified = True
            text = f"parameter '{self.name}' has sparse gradients; they are converted to dense ones before averaging"
            warnings.warn(text, stacklevel=2)
        return grad.to_dense()


class GradientStreams:
    """The CUDA streams on which gradients arrived. A hook runs on the stream that its parameter was used on."""

    def __init__(self) -> None:
        self._streams: dict[Any, None] = {}

    def note(self, entry: Entry) -> None:
        """Records the current stream of a parameter that is on a GPU."""
        self._streams[torch.cuda.current_stream(entry.parameter.device)] = None

    def join(self) -> None:
        """Makes the current stream wait for all recorded streams."""
        for stream in self._streams:
            current = torch.cuda.current_stream(stream.device)
            if stream != current:
                current.wait_stream(stream)
        self._streams.clear()


class BucketBase:
    """A buffer that collects gradients for one collective, and checks that they do not change until it finishes."""

    entries: list[Entry]
    waiting: int  # The number of gradients that this round still lacks.
    _comm: Communicator
    _memory: torch.Tensor
    _work: Any = None
    _version = 0

    def __init__(self) -> None:
        self.arrivals = GradientStreams()
        self._kept = ArrayBackups()
        self._held = 0  # The number of entries whose `original` is from this round.
        self._late: list[tuple[Entry, torch.Tensor | None]] = []  # Only launch() copies these gradients in.

    @property
    def has_peers(self) -> bool:
        """Whether there are other ranks. A single rank cannot diverge, whatever the script does to its gradients."""
        return self._comm.size > 1

    def receive(self, entry: Entry) -> None:
        """Copies one entry's gradient into the bucket, and marks the entry as ready for this round."""
        entry.fill()
        entry.ready = True
        self.waiting -= 1
        self.note()

    def take_over(self, entry: Entry) -> None:
        """Moves a gradient here from a bucket that is being replaced.

        The old gradient tensor is pointed at the new memory, so the script's references to it stay valid.
        """
        old = entry.parameter.grad
        if old is not None and (old.dtype, old.device) == (entry.view.dtype, entry.view.device):
            entry.fill()
            old.data = entry.view

    def note(self) -> None:
        """Records the memory's version counter, which torch increments on a write to any of its views."""
        self._version = self._memory._version

    def check_untouched(self) -> None:
        """Raises Error if gradients have changed since note(), because only some may then have been averaged."""
        if self.waiting < len(self.entries) and self._memory._version != self._version:
            raise self.changed()
        for entry in self.entries if self.has_peers else ():
            is_in_place = entry.parameter.grad is entry.view and entry.view.data_ptr() == entry.address
            if entry.ready and not is_in_place and self._is_replaced(entry):
                raise self.changed()

    def _is_replaced(self, entry: Entry) -> bool:
        """Whether the script has replaced the entry's gradient, so that the optimizer would not step with the mean.

        None and all zeros do not count, since they only cancel a step.
        """
        grad = entry.parameter.grad
        return grad is not None and (grad.is_sparse or grad.data_ptr() != self._address_of(entry)) and bool(grad.any())

    def _address_of(self, entry: Entry) -> int:
        return entry.address

    def changed(self) -> Error:
        return Error(
            "gradients were changed between backward() and step(), in the bucket of "
            f"'{self.entries[0].name}': call the optimizer's synchronize() before changing them"
            f"{advice_for_trainer()}"
        )

    @abstractmethod
    def launch(self, reducer: Reducer) -> None:
        """Hands the gradients to the reducer, which starts to average them."""

    def when_done(self, call: Callable[[], None]) -> None:
        """Registers a callback, which runs on the thread that completes the collective of launch()."""
        self._work._when_done(call)

    def wait(self) -> None:
        """Waits for the average. finish() must still be called."""
        self._work.wait()

    def finish(self) -> None:
        """Waits for the average, and resets the bucket for the next round."""
        self._work.wait()
        self._work = None
        for entry in self.entries:
            entry.ready = False
        self.waiting = len(self.entries)

    # For rounds that are repeated.

    def hold(self, entry: Entry) -> None:
        """Keeps a reference to the tensor that a gradient arrived in, so that keep() need not copy the gradient.

        Call it before receive(). Each tensor is kept until the next round's replaces it: freeing all at once would
        return their pages to the system in every step.
        """
        grad = entry.parameter.grad
        if grad is not None and grad is not entry.view and not grad.is_sparse:
            entry.original = grad.detach()
            self._held += 1

    def keep(self) -> None:
        """Backs up all that launch() and the rest of the round will change. It must precede launch()."""
        if self._held < len(self.entries):
            self._held = 0
        self._late = [(e, e.parameter.grad) for e in self.entries if not e.ready and e.parameter.grad is not e.view]
        self._kept.keep([] if self._held else [self._memory])

    def restore(self) -> None:
        """Restores the state that keep() has backed up."""
        self._kept.restore()
        for entry in self.entries:
            if self._held and entry.original is not None:
                entry.view.copy_(entry.original)
        for entry, grad in self._late:
            entry.parameter.grad = grad

    def drop_backup(self) -> None:
        """Drops the backup, once the round will not be repeated."""
        self._held, self._late = 0, []
        self._kept.release()

    def move(self, comm: Communicator) -> None:
        """Switches to the communicator `comm`. Collective over `comm`."""
        self._comm = comm
