"""The base class of gradient buckets, which collects gradients and detects changes to them before the step."""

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
        """Sets the view of the bucket's memory that holds this parameter's gradient."""
        self.view, self._view_alias, self.address = view, view.detach(), view.data_ptr()

    def fill(self) -> bool:
        """Copies the gradient into the bucket. If the parameter has none, writes zeros and returns False."""
        # Module.to() assigns to grad.data, which detaches it from the bucket.
        if self.view.data_ptr() != self.address:
            self.view = self._view_alias.detach()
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
        self._array_backups = ArrayBackups()
        self._original_count = 0  # The number of entries whose `original` is from this round.
        self._late_gradients: list[tuple[Entry, torch.Tensor | None]] = []  # Only launch() copies these gradients in.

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
        """Records the version counter of the bucket's memory, so that check_untouched() can detect later writes.

        Torch increments the counter on a write to any view of that memory.
        """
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

        Replacing it by None or by all zeros does not count, since that only cancels a step.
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
        """Keeps a reference to the tensor that a gradient arrived in, so that keep() can back it up without a copy.

        Call it before receive(). Each tensor is kept until the next round's gradient replaces it: freeing all at once
        would return their memory pages to the system in every step.
        """
        grad = entry.parameter.grad
        if grad is not None and grad is not entry.view and not grad.is_sparse:
            entry.original = grad.detach()
            self._original_count += 1

    def keep(self) -> None:
        """Backs up everything that averaging will overwrite, so that it can be repeated if a rank is lost.

        Call it before launch().
        """
        if self._original_count < len(self.entries):
            self._original_count = 0
        self._late_gradients = [
            (e, e.parameter.grad) for e in self.entries if not e.ready and e.parameter.grad is not e.view
        ]
        self._array_backups.keep([] if self._original_count else [self._memory])

    def restore(self) -> None:
        """Restores the state that keep() has backed up."""
        self._array_backups.restore()
        for entry in self.entries:
            if self._original_count and entry.original is not None:
                entry.view.copy_(entry.original)
        for entry, grad in self._late_gradients:
            entry.parameter.grad = grad

    def drop_backup(self) -> None:
        """Drops the backup that keep() has made, once this round of averaging will not be repeated."""
        self._original_count, self._late_gradients = 0, []
        self._array_backups.release()

    def move(self, comm: Communicator) -> None:
        """Switches to the communicator `comm`. Collective over `comm`."""
        self._comm = comm
