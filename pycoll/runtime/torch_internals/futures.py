"""Makes a forked child raise instead of hanging on a torch future that only a thread of its parent can complete.

Failing such futures at the time of the fork would run their callbacks a second time, in each worker of a DataLoader.
"""

from collections.abc import Callable
from typing import Any

import torch

from ...errors import Error


def refuse_waits(is_fork: Callable[[], bool]) -> None:
    """Patches torch's Future.wait() to raise Error for any unfinished future if is_fork() is true.

    It covers all futures, since torch does not tell which ones depend on a pycoll operation.
    """
    future: Any = torch._C.Future
    wait = future.wait

    def wait_if_done(self: Any) -> Any:
        if is_fork() and not self.done():
            raise Error(
                "wait: this process is a fork of a rank with operations under way, and a fork of a rank is not a rank; "
                "wait for their futures before the fork"
            )
        return wait(self)

    future.wait = wait_if_done
