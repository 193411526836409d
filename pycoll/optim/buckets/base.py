"""What all kinds of buckets share: how a gradient arrives, and how a change to it before the step is noticed."""

import warnings
from abc import abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch

from ...comm import Communicator
from ...errors import Error
from ...runtime.membership.backup import Kept
from ...training.gradients.reducer import Reducer
from ..checks.model_wrappers import advice_for_trainer


def recast_error(name: str) -> Error:
    """The error for a parameter that no longer fits the memory that was made for it."""
    return Error(
        f"parameter '{name}' has changed its type or shape, or its device, since the optimizer was built; "
        "convert the model first, or close() the optimizer and build another"
    )


@dataclass
class Entry:
    """One parameter's place in a bucket."""

    name: str
    parameter: torch.Tensor
    view: torch.Tensor  # of the bucket's memory, with the parameter's shape and strides
    ready: bool = False  # this round's gradient has come
    present: bool = False  # it came with the last round, on some rank
    densified: bool = False  # a sparse gradient has been seen
    version: int = 0  # of the gradient when it came
    original: torch.Tensor | None = None  # the tensor that it came in, where a round may be repeated

    def __post_init__(self) -> None:
        self.place(self.view)

    def place(self, view: torch.Tensor) -> None:
        """Sets the entry's part of the bucket's memory."""
        self.view, self._alias, self.address = view, view.detach(), view.data_ptr()

    def fill(self) -> bool:
        """Brings the gradient into the bucket; False (and zeros) where the parameter has none."""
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
                grad.record_stream(torch.cuda.current_stream(grad.device))  # of another one, maybe; it is gone now
            self.parameter.grad = self.view
        return True

    def dense(self, grad: torch.Tensor) -> torch.Tensor:
        """The gradient, or with one warning a dense copy of a sparse one."""
        if not grad.is_sparse:
            return grad
        if not self.densified:
            self.densified = True
            text = f"parameter '{self.name}' has sparse gradients; they are converted to dense ones before averaging"
            warnings.warn(text, stacklevel=2)
        return grad.to_dense()


class Arrivals:
    """The CUDA streams on which gradients came: that of a hook is the one that its parameter was used on."""

    def __init__(self) -> None:
        self._streams: dict[Any, None] = {}

    def note(self, entry: Entry) -> None:
        """For a parameter on a GPU."""
        self._streams[torch.cuda.current_stream(entry.parameter.device)] = None

    def join(self) -> None:
        """What the current stream is given from now on comes behind them all."""
        for stream in self._streams:
            current = torch.cuda.current_stream(stream.device)
            if stream != current:
                current.wait_stream(stream)
        self._streams.clear()


class BucketBase:
    """What gradients arrive in. Until it is finished they must stay as they are, which is checked."""

    entries: list[Entry]
    waiting: int  # gradients that this round still lacks
    _comm: Communicator
    _memory: torch.Tensor
    _work: Any = None
    _version = 0

    def __init__(self) -> None:
        self.arrivals = Arrivals()
        self._kept = Kept()
        self._held = 0  # entries whose original is of this round
        self._late: list[tuple[Entry, torch.Tensor | None]] = []  # gradients that only launch() brings into the bucket

    @property
    def has_peers(self) -> bool:
        """False on a single rank, which cannot diverge from others whatever the script does to its gradients."""
        return self._comm.size > 1

    def receive(self, entry: Entry) -> None:
        """Takes this round's gradient of one entry."""
        entry.fill()
        entry.ready = True
        self.waiting -= 1
        self.note()

    def take_over(self, entry: Entry) -> None:
        """Moves a gradient here from a bucket that goes. A script that holds on to it has the new memory too."""
        old = entry.parameter.grad
        if old is not None and (old.dtype, old.device) == (entry.view.dtype, entry.view.device):
            entry.fill()
            old.data = entry.view

    def note(self) -> None:
        """Remembers how gradients are. Torch counts what it writes, and views share their memory's counter."""
        self._version = self._memory._version

    def check_untouched(self) -> None:
        """Raises if somebody has changed gradients since: some may have been averaged then, and others not."""
        if self.waiting < len(self.entries) and self._memory._version != self._version:
            raise self.changed()
        for entry in self.entries if self.has_peers else ():
            is_in_place = entry.parameter.grad is entry.view and entry.view.data_ptr() == entry.address
            if entry.ready and not is_in_place and self._is_replaced(entry):
                raise self.changed()

    def _is_replaced(self, entry: Entry) -> bool:
        """Whether the optimizer would step with another tensor than the mean. None and zeros only cancel a step."""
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
        """The thread that ends the collective of launch() calls it."""
        self._work._when_done(call)

    def wait(self) -> None:
        """Until the average is there; finish() is still to come."""
        self._work.wait()

    def finish(self) -> None:
        """Waits for the average, and is ready for the gradients of the next round."""
        self._work.wait()
        self._work = None
        for entry in self.entries:
            entry.ready = False
        self.waiting = len(self.entries)

    # For rounds that are repeated.

    def hold(self, entry: Entry) -> None:
        """Holds on to the tensor that a gradient came in, before receive(): that saves keep() a copy.

        It stays until the next one replaces it. Freed all at once, their pages would go back to the system each step.
        """
        grad = entry.parameter.grad
        if grad is not None and grad is not entry.view and not grad.is_sparse:
            entry.original = grad.detach()
            self._held += 1

    def keep(self) -> None:
        """Remembers all that launch() and what follows change, to be called before it."""
        if self._held < len(self.entries):
            self._held = 0
        self._late = [(e, e.parameter.grad) for e in self.entries if not e.ready and e.parameter.grad is not e.view]
        self._kept.keep([] if self._held else [self._memory])

    def restore(self) -> None:
        """Makes it as it was at keep()."""
        self._kept.restore()
        for entry in self.entries:
            if self._held and entry.original is not None:
                entry.view.copy_(entry.original)
        for entry, grad in self._late:
            entry.parameter.grad = grad

    def let_go(self) -> None:
        """The round will not be repeated."""
        self._held, self._late = 0, []
        self._kept.release()

    def move(self, comm: Communicator) -> None:
        """Averages over other ranks from now on. Collective over them."""
        self._comm = comm
