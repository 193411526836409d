"""The settings of a local-step optimizer."""

from dataclasses import dataclass
from typing import Any

from ...base.arguments import check_number, check_whole
from ...codec import Codec
from ...errors import InvalidArgument


@dataclass(frozen=True)
class Rounds:
    """The schedule and the compression of a local-step optimizer's synchronizations.

    DiLoCo and SparseLoCo document the fields, as their arguments of the same names.

    keeps_progress: if `alpha` is None, a rank's parameters after a synchronization are the global ones plus its own
        steps during the `delay`.
    limits_step: the outer step has a StepLimit, which no state dict holds.
    """

    sync_every: int
    codec: Any
    feedback: bool
    fragments: int
    delay: int
    alpha: float | None
    decay: float = 1.0
    orthogonal_gain: float | None = None
    keeps_progress: bool = False
    limits_step: bool = False

    @property
    def kept(self) -> float | None:
        """The fraction of its own parameters that a rank keeps in Fragment.merge(), or None to keep its progress."""
        if self.alpha is not None:
            return self.alpha
        if not self.delay:
            return 0.0
        return None if self.keeps_progress else 0.5

    def facts(self, caller: str) -> dict[str, object]:
        """Returns what must be the same on all ranks. Raises InvalidArgument for an invalid setting."""
        check_whole(caller, "sync_every", self.sync_every, 1)
        check_whole(caller, "fragments", self.fragments, 1, self.sync_every)
        check_whole(caller, "delay", self.delay, 0, self.sync_every - 1)
        alpha = None if self.kept is None else check_number(caller, "alpha", self.kept, least=0, most=1)
        decay, gain = check_number(caller, "decay", self.decay, least=0, most=1), self.orthogonal_gain
        gain = None if gain is None else check_number(caller, "orthogonal_gain", gain, above=0)
        if self.codec is not None and (not isinstance(self.codec, Codec) or self.codec.needs_matrices):
            raise InvalidArgument(
                f'{caller}: codec is {self.codec!r}, wanted one of pycoll.codec except PowerSGD, such as "int8"'
            )
        return {**vars(self), "codec": str(self.codec), "alpha": alpha, "decay": decay, "orthogonal_gain": gain}
