"""Fragments: the parts of a model that ranks synchronize as a unit after their local steps."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

from ...comm import Communicator
from ...runtime.messages.fingerprint import fingerprint
from ...training.gradients.compression import Compression
from ...training.gradients.layout import FlatLayout
from ...training.gradients.masked_weights import CommonFlags, MaskedWeights
from ...training.gradients.store import FeedbackStore
from ...training.state.checkpoint import check_torch_state
from ...training.state.state_dicts import Entries
from ..orthogonal import is_matrix
from .flat import Flat
from .resets import Resets
from .rounds import Rounds
from .step_limit import StepLimit
from .update_rule import UpdateRule

_UNMASKED_VERSION = 1  # The version of the entry "unmasked" in a state dict.

#: Makes the outer optimizer of a list of parameters.
OuterOptimizer = Callable[[list[torch.nn.Parameter]], torch.optim.Optimizer]


class Fragment:
    """Parameters that are synchronized together, with their global values and their outer optimizer.

    The global values, `shared`, are those of the last synchronization. A rank's pseudo-gradient is the global values
    minus its current ones.
    """

    def __init__(
        self,
        comm: Communicator,
        parameters: Sequence[torch.Tensor],
        outer_optimizer: OuterOptimizer,
        rounds: Rounds,
        update_rule: UpdateRule,
    ) -> None:
        self._comm, self._update_rule = comm, update_rule
        self.flat = Flat(parameters)
        self.shared = torch.nn.Parameter(self.flat.read())
        self._outer_optimizer = outer_optimizer([self.shared])
        compression = Compression(rounds.codec, rounds.feedback) if rounds.codec else None
        view = FeedbackStore(compression).view(FlatLayout.without_gaps([self.shared]))
        self._feedback = view.feedback
        self.residual = view.residual
        self.resets = Resets(self.flat, self.shared, self._outer_optimizer, self.residual, rounds.sync_every)
        self.limit = StepLimit(comm, self.shared.detach(), update_rule.ranks) if rounds.limits_step else None
        self._mean: torch.Tensor | None = None  # The mean pseudo-gradient, once the work is done.
        self._parameters_at_launch: torch.Tensor | None = (
            None  # This rank's parameters at launch(), if it keeps its progress.
        )
        self._work: Any = None
        # Sign and Int2 cannot encode zero. With them, ranks exchange one bit per weight in the first round, and then
        # one per masked weight. On a GPU, that exchange waits for the device.
        self._codec, self._masked_weights = compression.codec if compression else None, MaskedWeights()
        # A sparse mean cannot tell a matrix that only starts at zero, as one of LoRA's does, from a masked one. So
        # ranks exchange one bit per tensor in the first round, and for as long as such matrices remain.
        self._trained_zeros = CommonFlags()
        # All ranks have changed all zeros of these parameters in the mean's round.
        self._unmasked_indices: list[int] = []
        self._rounds = 0
        self.differs = False  # This rank's parameters may differ from the global ones.

    def facts(self) -> list[tuple[str, str]]:
        """Returns the outer optimizer's class and options, which must be the same on all ranks."""
        options = [
            (f"{option} of the outer optimizer", fingerprint(value))
            for group in self._outer_optimizer.param_groups
            for option, value in group.items()
            if option != "params"
        ]
        return [("the outer optimizer", type(self._outer_optimizer).__name__), *options]

    def shared_values(self) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        """Yields each parameter with its global values."""
        return zip(self.flat.parameters, self.flat.split(self.shared), strict=True)

    @property
    def under_way(self) -> bool:
        """Whether a synchronization is in progress: launch() has been called, and merge() has not yet."""
        return self._mean is not None

    @torch.no_grad()
    def launch(self, alpha: float | None) -> None:
        """Starts to average the ranks' changes since the last synchronization. alpha: as later passed to merge()."""
        self.resets.on_launch()
        self._parameters_at_launch = self.flat.read() if alpha is None else None
        self._mean = self.flat.subtracted_from(self.shared)
        self._unmasked_indices = []
        if self.limit:
            self.limit.launch(self._mean)
        if self._update_rule.fills_zeros:
            self._trained_zeros.post(self._comm, self._changed_all_zeros)
        if self._codec:
            if self.residual is not None and self._update_rule.decay < 1:
                self.residual.mul_(self._update_rule.decay)
            self._masked_weights.start(self._comm, self._codec, self._unchanged_zeros)
            codec, step = self._codec.at(self._rounds), self._rounds
            self._work = self._comm.allreduce(
                self._mean, op="avg", wait=False, codec=codec, feedback=self._feedback, step=step
            )
        else:
            self._work = self._comm.allreduce(self._mean, op="avg", wait=False)
        self._rounds += 1

    def forget_masks(self) -> None:
        """Makes the next synchronization detect anew which weights are pruned (held at zero).

        All ranks must call it between the same two synchronizations.
        """
        self._masked_weights.restart()
        self._trained_zeros.restart()

    def _changed_all_zeros(self) -> np.ndarray:
        assert self._mean is not None
        pairs = zip(self.flat.split(self.shared), self.flat.split(self._mean), strict=True)
        return np.array(
            [is_matrix(x) and not x.all() and bool(x.logical_or(change).all()) for x, change in pairs], bool
        )

    def _unchanged_zeros(self) -> np.ndarray:
        return ((self.shared == 0) & (self._mean == 0)).cpu().numpy()

    @torch.no_grad()
    def merge(self, alpha: float | None) -> None:
        """Waits for the mean pseudo-gradient, steps the outer optimizer, and writes the result into the model.

        alpha: the model gets alpha * this rank's parameters + (1 - alpha) * the new global parameters. With None it
            gets the new global parameters plus this rank's progress since launch().
        """
        self.wait()
        assert self._mean is not None
        held = self.resets.on_arrival(self._mean)
        self._update_rule.scale_(self._mean, self.shared, self.flat, self._unmasked_indices)
        if self.limit:
            self.limit.apply_(self._mean)
        self.shared.grad, self._mean = self._mean, None
        self._outer_optimizer.step()
        self.shared.grad = None
        self.flat.read_into(self.shared, self.resets.pinned)  # The outer optimizer may have weight decay.
        launched, self._parameters_at_launch = self._parameters_at_launch, None
        self.differs = alpha != 0
        if alpha:
            own = self.flat.read()
            self.flat.write(torch.lerp(self.shared, own, alpha, out=own), held)
        elif alpha is None and launched is not None:
            self.flat.write(self.flat.read().sub_(launched).add_(self.shared), held)
        else:
            self.write_global()

    @torch.no_grad()
    def write_global(self) -> None:
        """Writes the global parameters into the model."""
        self.flat.write(self.shared, self.resets.pinned)

    @torch.no_grad()
    def shift(self, change: torch.Tensor) -> None:
        """Subtracts `change` from the global parameters, for an edit that the ranks' own parameters get too."""
        self.shared.sub_(change)
        if self._parameters_at_launch is not None:
            self._parameters_at_launch.sub_(change)

    @contextmanager
    def using_global(self) -> Iterator[None]:
        """Temporarily writes the global parameters into the model, except those that the script has just replaced."""
        own, resets = self.flat.read(), self.resets
        self.flat.write(self.shared, resets.pinned | resets.watch.replaced(resets.pinned))
        try:
            yield
        finally:
            self.flat.write(own)

    def state_dict(self) -> dict[str, Any]:
        """Returns this rank's state, after waiting for a pseudo-gradient in flight."""
        self.wait()
        kept = {"shared": self.shared.detach(), "mean": self._mean, "residual": self.residual}
        if self._parameters_at_launch is not None:
            kept["launched"] = self._parameters_at_launch
        copies = {what: None if tensor is None else tensor.clone() for what, tensor in kept.items()}
        unmasked = {"version": _UNMASKED_VERSION, "parameters": list(self._unmasked_indices)}
        return {
            **copies,
            **({"unmasked": unmasked} if self.under_way and self._update_rule.fills_zeros else {}),
            "outer_optimizer": self._outer_optimizer.state_dict(),
            "rounds": self._rounds,
            "differs": self.differs,
            "resets": self.resets.state_dict(),
            "update_rule": self._update_rule.state_dict(),
        }

    def check(self, saved: Entries) -> None:
        """Raises InvalidArgument for a damaged state_dict()."""
        for key in ("mean", "residual", *({"launched"} & saved.state.keys())):
            if (got := saved.get(key)) is not None and not (torch.is_tensor(got) and got.shape == self.shared.shape):
                raise saved.wrong(key, f"None or a flat tensor of {self.flat.count} elements")
        if "unmasked" in saved.state:
            saved.part("unmasked").versioned(_UNMASKED_VERSION).wholes("parameters", len(self.flat.parameters))
        saved.whole("rounds")
        saved.flag("differs")
        self.resets.check(saved.part("resets"))
        self._update_rule.check(saved.part("update_rule"))
        got = check_torch_state(saved.part("outer_optimizer"))
        if got != (wanted := [len(group["params"]) for group in self._outer_optimizer.param_groups]):
            raise saved.damaged(f"its outer optimizer has groups of {got} parameters, wanted {wanted}")

    @torch.no_grad()
    def load_state_dict(self, state: dict[str, Any], residual: torch.Tensor | None) -> None:
        """Loads a state_dict(). residual: used in place of the residual in `state`, which may be another rank's."""
        self.wait()
        self.forget_masks()
        self._unmasked_indices = [] if state["mean"] is None else list(state["unmasked"]["parameters"])
        self.shared.copy_(state["shared"])
        self._mean, self._parameters_at_launch = (
            None if saved is None else saved.to(self.shared.device, copy=True)
            for saved in (state["mean"], state.get("launched"))
        )
        self._outer_optimizer.load_state_dict(state["outer_optimizer"])
        self._rounds, self.differs = state["rounds"], state["differs"]
        self.resets.load_state_dict(state["resets"], in_flight=self.under_way)
        self._update_rule.load_state_dict(state["update_rule"])
        if self.residual is not None:
            self.residual.zero_() if residual is None else self.residual.copy_(residual)

    def stats(self) -> dict[str, Any]:
        """Returns the numbers of elements and of rounds so far, and the residual's norm."""
        norm = 0.0 if self.residual is None else float(torch.linalg.vector_norm(self.residual))
        return {"elements": self.flat.count, "rounds": self._rounds, "residual_norm": norm}

    def wait(self) -> None:
        """Waits until the pseudo-gradient in flight, if any, is averaged."""
        if self._work is not None:
            self._work.wait()
            self._work = None
        if (unmasked := self._trained_zeros.wait()) is not None:
            self._unmasked_indices = np.flatnonzero(unmasked).tolist()
        if self._mean is not None and (masked := self._masked_weights.wait()) is not None:
            mask = torch.from_numpy(masked).to(self._mean.device)
            self._mean.masked_fill_(mask, 0)
            if self.residual is not None:
                self.residual.masked_fill_(mask, 0)


def partition(parameters: Sequence[torch.Tensor], parts: int) -> list[list[torch.Tensor]]:
    """Divides parameters into balanced parts, the same on all ranks, and omits empty parts.

    Each parameter, the largest first, goes to the part with the fewest elements.
    """
    assigned: list[list[int]] = [[] for _ in range(parts)]
    counts = [0] * parts
    for i in sorted(range(len(parameters)), key=lambda i: (-parameters[i].numel(), i)):
        least = counts.index(min(counts))
        assigned[least].append(i)
        counts[least] += parameters[i].numel()
    return [[parameters[i] for i in sorted(part)] for part in assigned if part]
