"""All that pycoll monkey-patches in torch, or reads from its stack frames. See docs/torch-patches.md.

A patch checks what it finds. If torch differs, it leaves torch as it is and warns. probes.py tests each one for
`pycoll doctor`. Importing this package does not import torch.
"""

from __future__ import annotations

import functools
import sys

from ...base.logger import log


@functools.cache
def warn_unsupported(action: str, consequence: str) -> None:
    """Logs, once per process, that a patch or an inspection has failed."""
    version = sys.modules["torch"].__version__
    log.warning("cannot %s in torch %s: %s (see docs/torch-patches.md)", action, version, consequence)
