"""All that pycoll monkey-patches in torch, or reads from its stack frames. See docs/reference/process.md.

Each patch first checks that torch's internals are as expected. If they are not, it leaves torch unchanged, and raises
an error if results could be wrong without the patch, or else warns. probes.py tests each patch for `pycoll doctor`.
Importing this package does not import torch.
"""

import functools
import sys

from ...base.logger import log
from ...errors import Error


def unsupported(action: str, consequence: str) -> Error:
    """Returns the error to raise if pycoll cannot patch or inspect the installed torch."""
    return Error(
        f"cannot {action} in torch {sys.modules['torch'].__version__}, so {consequence}; remove whatever has replaced "
        "it, or install a torch that pycoll is tested with (see docs/reference/process.md)"
    )


@functools.cache
def warn_unsupported(action: str, consequence: str) -> None:
    """Warns, once per process and message, that pycoll cannot patch or inspect the installed torch."""
    version = sys.modules["torch"].__version__
    log.warning("cannot %s in torch %s: %s (see docs/reference/process.md)", action, version, consequence)
