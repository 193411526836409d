"""An import hook that replaces Gloo and NCCL in a secure job, even if torch does not load pycoll's entry point.

torch loads no entry points before 2.5, or with TORCH_DEVICE_BACKEND_AUTOLOAD=0. If PYCOLL_SECURE or PYCOLL_IDENTITY is
set, pycoll_secure.pth calls watch() when Python starts.
"""

import sys

from .import_hook import find_and_then
from .state import secured_by

TYPE_CHECKING = False  # To import typing would delay the start of every rank.
if TYPE_CHECKING:
    from typing import Any


def watch() -> None:
    if secured_by() and _Finder not in sys.meta_path:
        sys.meta_path.insert(0, _Finder)


class _Finder:
    @classmethod
    def find_spec(cls, name: str, path: Any = None, target: Any = None) -> Any:
        return find_and_then(_replace_backends, cls, name, path, target) if name == "torch" else None


def _replace_backends(_torch: Any) -> None:
    from .torch import replace_backends

    replace_backends()
