"""Error reset (Xie et al., arXiv 2007.13221): each rank steps its own optimizer, and sends the largest weight changes.

The changes that a rank has not sent stay in the weights at which it computes its next gradient. With error feedback on
gradients, a rank would instead keep pushing in a direction in which it has already gone far enough, and the accumulated
gradients would overshoot once they are sent.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import numpy as np
import torch

from ...codec import Codec
from ...codec.feedback import Feedback
from ...comm import Communicator
from ...errors import Error
from ...training.gradients.fragments import FRAGMENTS, HostMean, start_mean
from ...training.gradients.masked_weights import MaskedWeights
from ...training.gradients.saved import header, inherited, read_residuals
from ...training.state.state_dicts import Entries
from ..buckets import Named
from ..modes import has_modes
from .forward_watch import ForwardWatch
from .fragment_buffers import FragmentBuffers
from .step_gain import StepGain
from .two_weights import TwoWeights

VERSION = 1  # The version of the entry "error_reset" in a state dict.


def obstacle(optimizer: torch.optim.Optimizer, named: Sequence[Named]) -> str:
    """Returns why error reset cannot train these parameters with this optimizer, or "" if it can."""
    if has_modes(optimizer):
        return f"{type(optimizer).__name__}.eval() would give each rank other weights"
    for name, parameter in named:
        if parameter.requires_grad and parameter.dtype not in (torch.float32, torch.float16, torch.bfloat16):
            return f"parameter '{name}' is {parameter.dtype}, wanted a 16- or 32-bit float"
    return ""


class ErrorReset:
    """Exchanges the ranks' parameter changes, and switches the model between the shared and this rank's own weights.

    The shared weights are equal on all ranks, and a rank's own weights add its unsent changes (residuals) to them.
    Between steps the model has the shared weights. From a forward pass to the end of its step it has the rank's own.
    Each step ends by sending the residuals of one fragment (a quarter of each tensor's rows), and the next step uses
    their mean.

    codec: by default sends the largest entries of each tile, at a ratio that suits the number of hosts.
    """

    def __init__(self, codec: Codec | None) -> None:
        self.codec = codec
        self._weights = TwoWeights()
        self.gain = StepGain()
        self._watch = ForwardWatch(self.use_own_weights)
        self.step = 0  # It counts exchanges.
        self._buffers = FragmentBuffers(self._weights)
        self._host_mean = HostMean()
        self._masked_weights = [MaskedWeights() for _ in range(FRAGMENTS)]
        self._is_prepared = False  # The buffers hold this exchange.
        self._is_merge_due = True  # This exchange has not reached the weights yet.
        self._loaded_indices: set[int] = set()  # These were replaced after the exchange had been prepared.
        self._loaded_mask: torch.Tensor | None = None  # It marks further replaced parameters, on the GPU.
        self._work: Any = None
        self._comm: Communicator | None = None  # The communicator of the last launch().

    def add(self, named: Sequence[Named]) -> None:
        """Adds parameters. All ranks call it at the same step."""
        self.cancel()
        self._weights.add(named)
        self._watch.add(parameter for _, parameter in named)
        self._buffers = FragmentBuffers(self._weights)
        self._watch.arm()

    # Which weights the model has.

    def use_own_weights(self) -> None:
        """Begins a step by putting this rank's own weights (shared plus unsent changes) into the model, if needed."""
        if self._weights.is_own:
            return
        self._watch.disarm()
        loaded = self._weights.drop_loaded()
        if not self._is_prepared:
            self._fill_buffers()
        elif isinstance(loaded, set):
            self._loaded_indices |= loaded
        else:
            self._loaded_mask = loaded if self._loaded_mask is None else self._loaded_mask | loaded
        self._weights.use_own()

    def use_shared_weights(self) -> None:
        """Puts the weights that all ranks share back into the model, if a step has begun with this rank's own."""
        self.gain.restore()
        if self._weights.is_own:
            self._loaded_indices |= self._weights.take_loaded()
            self._weights.use_shared()
            self._watch.arm()

    def on_zero_grad(self) -> None:
        """Begins a step if no forward pass can be hooked, since zero_grad() is then the only sign of a new step."""
        if self._watch.is_blind:
            self.use_own_weights()

    # A step, in the order of the calls.

    def begin_step(self, *, has_closure: bool) -> None:
        """Puts this rank's own weights into the model, and detects weights that the script has loaded.

        Call it before wait().
        """
        self.gain.restore()
        if self._weights.is_own:
            self._loaded_indices |= self._weights.take_loaded()
        elif not has_closure:
            self._watch.note_miss()
        self.use_own_weights()

    def launch(self, comm: Communicator) -> None:
        """Starts the all-reduce of this step's fragment of parameter changes, unless it has started. Collective."""
        self._comm = comm
        changes, errors = self._buffers.arrays(self.step)
        if self._work is not None or not self._is_merge_due or not len(changes):
            return
        if not self._is_prepared:  # "auto" has only just chosen this rule.
            self._fill_buffers()
        self._masked_weights[self.step % FRAGMENTS].start(comm, self.codec, self._unchanged_zeros)
        self._work = start_mean(comm, changes, self.codec, Feedback(residual=errors), self.step)

    def wait(self) -> None:
        """Waits for the all-reduce of parameter changes that launch() has started. Collective."""
        if self._work is None or self._comm is None:
            return
        self._work.wait()
        if (masked := self._masked_weights[self.step % FRAGMENTS].wait()) is not None:
            changes, errors = self._buffers.arrays(self.step)
            mask = torch.from_numpy(masked).to(changes.device)
            changes.masked_fill_(mask, 0)
            errors.masked_fill_(mask, 0)
        self._host_mean.connect(self._comm)  # Unlike in launch(), the caller survives a loss here.

    def rewind(self) -> None:
        """Prepares the all-reduce of parameter changes for another launch(), after a lost rank has interrupted it."""
        self._work = None
        self._restart_masks()
        self._fill_buffers()

    def merge(self) -> None:
        """Adds the mean change to the shared weights, and sets this rank's weights to them plus its unsent changes.

        Collective over the host's ranks. After a rank is lost, either all survivors call it or none does, so no rank
        waits for a peer that is recovering.
        """
        changes, errors = self._buffers.arrays(self.step)
        if self._is_merge_due and len(changes):
            self._buffers.clear(self.step, self._loaded_indices, self._loaded_mask)
            self._buffers.add_to_shared(self.step)
            self._buffers.set_own(self.step, self._host_mean.of(errors, out=changes))
        self._work, self._is_merge_due, self._loaded_indices, self._loaded_mask = None, False, set(), None

    def end_step(self) -> None:
        """Puts the shared weights back into the model, and prepares the next all-reduce of parameter changes.

        Call it after the wrapped optimizer's step, and before launch().
        """
        self.gain.restore()
        self._weights.use_shared()
        self._watch.end_step()
        self.step += 1
        self._is_merge_due = True
        self._fill_buffers()

    def cancel(self) -> None:
        """Discards the all-reduce in flight. The next step repeats it from the residuals, which are untouched."""
        self.use_shared_weights()
        work, self._work = self._work, None
        self._is_prepared, self._is_merge_due, self._loaded_indices, self._loaded_mask = False, True, set(), None
        self._restart_masks()
        if work is not None:
            with suppress(Error):  # A loss is reported by the next collective.
                work.wait()

    def close(self) -> None:
        """Discards the all-reduce in flight, removes the hooks, and leaves the ranks' shared weights in the model."""
        self.cancel()
        self._watch.close()
        self._host_mean.close()

    def _fill_buffers(self) -> None:
        self._buffers.fill(self.step)
        self._is_prepared = True

    def _unchanged_zeros(self) -> np.ndarray:
        changes, _ = self._buffers.arrays(self.step)
        return ((self._buffers.read_shared(self.step) == 0) & (changes == 0)).cpu().numpy()

    def _restart_masks(self) -> None:
        self._masked_weights = [MaskedWeights() for _ in range(FRAGMENTS)]

    # Residuals and checkpoints.

    def residuals(self) -> list[torch.Tensor]:
        """Returns, for each parameter, this rank's own weights minus the shared ones. They are not copies."""
        self.use_shared_weights()
        return self._weights.spares

    def mean_residuals(self, comm: Communicator) -> list[torch.Tensor]:
        """Returns the mean over ranks of the unsent parameter changes, by an uncompressed all-reduce. Collective."""
        means = [each.to(torch.float32, copy=True, memory_format=torch.contiguous_format) for each in self.residuals()]
        return comm.allreduce(means, op="avg")

    def state_dict(self, comm: Communicator, *, is_common: bool) -> dict[str, Any]:
        """Returns the step count and, unless `is_common`, this rank's residuals (unsent parameter changes).

        The all-reduce in flight is left out: a resumed run repeats it from the residuals.
        """
        pairs = [] if is_common else zip(self._weights.named, self.residuals(), strict=True)
        residuals = {name: residual.to("cpu", copy=True) for (name, _), residual in pairs}
        return {**header(comm.rank, comm.size, self.step), "version": VERSION, "residuals": residuals}

    def load(self, comm: Communicator, saved: list[dict[str, Any]]) -> None:
        """Loads this rank's share of the residuals from read_states(), or zeros if there are none."""
        self.cancel()
        self._weights.forget_sample()
        residuals = inherited(comm.rank, comm.size, saved, "residuals")
        for (name, _), spare in zip(self._weights.named, self._weights.spares, strict=True):
            spare.copy_(residuals[name]) if name in residuals else spare.zero_()
        self.step = saved[0]["step"] if saved else 0


def read_states(comm: Communicator, named: Sequence[Named], parts: Sequence[Entries]) -> list[dict[str, Any]]:
    """Validates and returns the ranks' saved "error_reset" entries, matched to this model's parameter names.

    Raises InvalidArgument for a damaged or newer entry, and warns about residuals that cannot be restored.
    """
    states = [dict(part.versioned(VERSION).state) for part in parts]
    if not states:
        return []
    return read_residuals(comm.rank, comm.size, dict(named), states, (), "DistributedOptimizer")
