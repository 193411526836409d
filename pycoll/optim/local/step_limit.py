"""Limits SparseLoCo's outer step by how well the ranks agree.

The gain makes up for noise, which cancels in the mean and so shortens it. Where the ranks agree, as on a model that
nearly converges within a round, the mean is as long as a dense step already, and the gain makes training unstable. So
an outer step may be only 1 + 4 v times as long as the uncompressed mean, where v is the share of a rank's squared
pseudo-gradient that is noise.

Those lengths are estimated from count sketches, which are linear, so the mean of the sketches is that of the mean.
"""

from typing import Any

import torch

from ...comm import Communicator

_NOISE_GAIN = 4.0
_SKETCH_SIZE = 256  # A length is then right within about 4 %.


class StepLimit:
    """The limit of one fragment. It never waits for a device.

    like: a flat tensor of the fragment.
    senders: the number of different pseudo-gradients, at least two.
    """

    def __init__(self, comm: Communicator, like: torch.Tensor, senders: int) -> None:
        self._comm, self._senders = comm, senders
        rows = len(like) // _SKETCH_SIZE
        drawn = torch.randint(2, (rows,), generator=torch.Generator().manual_seed(0), device="cpu")
        self._signs = (2 * drawn - 1).to(like)
        self._sketch = self._message = like.new_zeros(_SKETCH_SIZE)
        self._work: Any = None
        #: The sketches of the last merged round: of the mean pseudo-gradient, and of this rank's minus that mean.
        self.mean = self.deviation = self._sketch

    def launch(self, pseudo_gradient: torch.Tensor) -> None:
        """Starts to average the sketch of this rank's uncompressed pseudo-gradient, and its square. Collective."""
        whole = len(self._signs) * _SKETCH_SIZE
        with torch.autocast(pseudo_gradient.device.type, enabled=False):
            self._sketch = self._signs @ pseudo_gradient[:whole].view(-1, _SKETCH_SIZE)
        self._sketch[: len(pseudo_gradient) - whole] += pseudo_gradient[whole:]
        self._message = torch.cat([self._sketch, self._sketch.square().sum(0, keepdim=True)])
        self._work = self._comm.allreduce(self._message, op="avg", wait=False)

    def apply_(self, step: torch.Tensor) -> None:
        """Shortens the outer step of the last launch() to the limit."""
        self._work.wait()
        self.mean, square = self._message[:-1], self._message[-1]
        self.deviation, tiny = self._sketch - self.mean, torch.finfo(step.dtype).tiny
        length = torch.linalg.vector_norm(self.mean)
        noise = (1 - length.square() / square.clamp(min=tiny)) * (self._senders / (self._senders - 1))
        limit = length * (1 + _NOISE_GAIN * noise.clamp(0, 1))
        # The sketch may be of weights that had diverged, and that the script has replaced since.
        step.mul_((limit / torch.linalg.vector_norm(step)).nan_to_num(1).clamp(max=1))
