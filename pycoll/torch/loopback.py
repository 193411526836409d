"""Messages that a rank sends to itself. NCCL allows them in a batch, whereas a communicator refuses them."""

from collections import deque
from datetime import timedelta

import torch

from ..errors import InvalidArgument
from .work import Done


class _Message(Done):
    is_matched = False

    def wait(self, timeout: timedelta | float | None = None) -> bool:
        if not self.is_matched:
            raise InvalidArgument("batch_isend_irecv: a rank's message to itself needs both a send and a receive")
        return True


class Loopback:
    """Pairs sends and receives in their order. The later of the two copies the tensor, on the current stream."""

    def __init__(self) -> None:
        self._sends: deque[_Message] = deque()
        self._receives: deque[_Message] = deque()

    def post(self, tensor: torch.Tensor, *, is_send: bool) -> Done:
        (self._sends if is_send else self._receives).append(message := _Message([tensor]))
        if self._sends and self._receives:
            send, receive = self._sends.popleft(), self._receives.popleft()
            (x,), (out,) = send._result, receive._result
            if (x.dtype, x.numel()) != (out.dtype, out.numel()):
                raise InvalidArgument(
                    f"recv: got {x.dtype}[{x.numel()}] from itself, wanted {out.dtype}[{out.numel()}]"
                )
            out.detach().copy_(x.detach().reshape(out.shape))
            send.is_matched = receive.is_matched = True
        return message
