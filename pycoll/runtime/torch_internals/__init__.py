"""All that pycoll monkey-patches in torch, or reads from its stack frames. See docs/reference/process.md.

A patch checks what it finds. If torch differs, it leaves torch as it is, and raises where a result could be wrong
without it, or else warns. probes.py tests each one for `pycoll doctor`. Importing this package does not import torch.
"""

import functools
import sys

from ...base.logger import log
from ...errors import Error


def unsupported(action: str, consequence: str) -> Error:
    """Returns the error for a patch or an inspection that has failed."""
    return Error(
        f"cannot {action} in torch {sys.modules['torch'].__version__}, so {consequence}; remove whatever has replaced "
        "it, or install a torch that pycoll is tested with (see docs/reference/process.md)"
    )


@functools.cache
def warn_unsupported(action: str, consequence: str) -> None:
    """Logs, once per process, that a patch or an inspection has failed."""
    version = sys.modules["torch"].__version__
    log.warning("cannot %s in torch %s: %s (see docs/reference/process.md)", action, version, consequence)
